"""What `kv-cluster up` prints. Its nodes are processes that exit at once."""

import signal
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.cli import cluster
from kvstore.net.ports import free_base_port
from kvstore.testing.devcluster.cluster import LocalCluster


def test_up_says_when_earlier_settings_still_apply(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "LocalCluster", partial(LocalCluster, server_command=["true"]))
    monkeypatch.setattr(LocalCluster, "wait_settled", lambda _self: None)
    monkeypatch.setattr(cluster, "_report_changes", lambda _cluster: None)  # it runs until Ctrl-C
    monkeypatch.setattr(signal, "signal", lambda _number, _handler: signal.SIG_DFL)  # keep pytest's handlers
    port = free_base_port(nodes=1)

    def has_notice(*flags: str, about: str = "earlier --secure") -> bool:
        arguments = ["up", "--nodes", "1", "--base-port", str(port), "--data-dir", str(tmp_path), *flags]
        result = CliRunner().invoke(cluster.cli, arguments, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return about in result.output

    assert not has_notice()
    assert not has_notice("--secure")
    (tmp_path / "1").mkdir(exist_ok=True)
    (tmp_path / "1" / "acceptor.db").touch()  # as a real node would have
    assert has_notice()
    assert not has_notice("--secure")
    assert has_notice("--nodes", "5", about="--nodes applies only")
    assert not has_notice(about="--nodes applies only")
