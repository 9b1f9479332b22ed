"""The `settings.toml` of an embedded store, after a user has edited it."""

import pytest

import kvstore

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


def test_settings_may_have_a_byte_order_mark_and_crlf(tmp_path):
    kvstore.open(tmp_path).close()
    (tmp_path / "settings.toml").write_bytes(b'\xef\xbb\xbfauto_compaction_retention = "10m"\r\n')
    with kvstore.open(tmp_path):
        assert 'auto_compaction_retention = "10m"' in (tmp_path / "embedded.toml").read_text()
