"""`kv-client hashkv` succeeds only if it has compared all endpoints, also while the cluster compacts."""

from itertools import chain, repeat

import pytest
from kvclient.api.maintenance import AsyncMaintenance
from kvclient.model.reports import EndpointHash

from tests.client.cli.runner import CliRunner

# Each endpoint's compact revision and hash.
EQUAL = [(5, 111), (5, 111), (5, 111)]
CORRUPT = [(5, 222), (5, 111), (5, 111)]
COMPACTING = [(4, 333), (5, 111), (5, 111)]
CORRUPT_AND_COMPACTING = [(4, 333), (5, 222), (5, 111)]


@pytest.mark.parametrize(
    ("first", "later", "code"),
    [
        (COMPACTING, EQUAL, 0),
        (COMPACTING, CORRUPT, 1),
        (COMPACTING, COMPACTING, 3),
        (CORRUPT_AND_COMPACTING, EQUAL, 1),
    ],
)
def test_compaction_between_the_answers(monkeypatch, first, later, code):
    answers = chain([first], repeat(later))

    async def hash_kv(*_arguments, **_options):
        return [EndpointHash("a:1", hash=value, compact_revision=compacted) for compacted, value in next(answers)]

    monkeypatch.setattr(AsyncMaintenance, "hash_kv", hash_kv)
    result = CliRunner(monkeypatch, KV_ENDPOINTS="a:1")("hashkv")
    assert result.code == code
    assert code or b"333" not in result.out
