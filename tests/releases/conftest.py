"""Fixtures for the files of earlier releases."""

import pytest

from tests.e2e.nodes import unstarted_nodes
from tests.releases.make_fixture import unpack


@pytest.fixture
def files(fixture, tmp_path):
    return unpack(fixture, tmp_path / "files")


@pytest.fixture
def node(tmp_path):
    with unstarted_nodes(tmp_path, count=1) as nodes:
        yield nodes[1]
