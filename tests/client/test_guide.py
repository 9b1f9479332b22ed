"""Runs the Python examples of docs/client.md against a real node."""

import pytest

from kvstore.testing.cluster import InProcessCluster
from tests.docs.pages import ROOT, Page

BLOCKS = Page(ROOT / "docs/client.md").blocks("python")


@pytest.fixture(scope="module")
def node():
    with InProcessCluster(nodes=1) as cluster:
        yield cluster.endpoints[0]


@pytest.mark.parametrize("block", BLOCKS, ids=lambda block: f"line {block.line}")
def test_example_runs(node, block, capsys):
    """The examples print only on errors."""
    program = block.text.replace("127.0.0.1:2379", node)
    assert node in program
    exec(compile(program, f"docs/client.md:{block.line}", "exec"), {})
    assert capsys.readouterr().out == ""
