"""Fixtures for the files of earlier releases."""

import tarfile

import pytest

from tests.e2e.nodes import unstarted_nodes


@pytest.fixture
def files(fixture, tmp_path):
    with tarfile.open(fixture) as tar:
        for member in filter(tarfile.TarInfo.isfile, tar):  # `extractall` has no `filter` before Python 3.11.4
            (path := tmp_path / "files" / member.name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.write_bytes(tar.extractfile(member).read())
    return tmp_path / "files"


@pytest.fixture
def node(tmp_path):
    with unstarted_nodes(tmp_path, count=1) as nodes:
        yield nodes[1]
