"""Slots of release 1.0 give the state hashes that they gave then.

The file has four runs of `tests.state.differential.commands.Generator` under that release. Each slot
is its encoded value and the first digits of the hash after it. The odd runs have `SMALL_LIMITS`.
"""

import json
import lzma
from pathlib import Path

import pytest

from kvstore.acceptor_log.records import decode_value
from kvstore.state.limits.state_limits import StateLimits
from tests.state.differential.replicas import SMALL_LIMITS, Replica


@pytest.mark.parametrize("run", range(4))
def test_slots_of_release_1_0_give_the_same_hashes(run):
    runs = json.loads(lzma.decompress(Path(__file__).with_name("1.0-slots.json.xz").read_bytes()))
    replica = Replica(SMALL_LIMITS if run % 2 else StateLimits(), run)
    for slot, (value, state_hash) in enumerate(runs[run]):
        replica.apply(decode_value(bytes.fromhex(value)))
        assert replica.store.state_hash.hex().startswith(state_hash), f"slot {slot} is applied differently"
