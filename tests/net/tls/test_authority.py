"""Several runs create a CA in the same directory at the same time."""

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from kvstore.net.tls import TlsConfigError
from kvstore.net.tls.authority import Authority


def test_run_that_is_overtaken_leaves_the_files_of_the_winner(tmp_path, monkeypatch):
    winner_files = {}

    def let_another_run_finish(curve):
        monkeypatch.undo()
        Authority.create(tmp_path).issue_node(1)
        winner_files.update({path: path.read_bytes() for path in tmp_path.iterdir()})
        return ec.generate_private_key(curve)

    monkeypatch.setattr(ec, "generate_private_key", let_another_run_finish)
    with pytest.raises(TlsConfigError):
        Authority.create(tmp_path)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == winner_files
