"""Generate the messages and service stubs from the .proto files, or check that they are up to date.

The modules are committed so that users need no protoc. Generated code runs on protobuf releases at least as new as its
generator, so pyproject.toml pins grpcio-tools to the release for the oldest protobuf that it allows. That one cannot
be installed beside a recent protobuf, so `make protos` has uv run this script in an environment of its own.
"""

import argparse
import sys
import tempfile
from importlib import metadata
from pathlib import Path

from grpc_tools import protoc

HERE = Path(__file__).parent
SUFFIXES = (".py", ".pyi")


def main() -> int:
    """Update or check the modules, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else None)
    parser.add_argument("--check", action="store_true", help="change nothing; exit 1 if something would change")
    check = parser.parse_args().check
    with tempfile.TemporaryDirectory() as scratch:
        generate(Path(scratch))
        expected = contents(Path(scratch))
    actual = contents(HERE)
    stale = sorted(name for name in expected.keys() | actual.keys() if expected.get(name) != actual.get(name))
    for name in stale:
        change = "is missing" if name not in actual else "has no .proto file" if name not in expected else "differs"
        print(f"protos/{name} {change}")
        if not check and name in expected:
            (HERE / name).write_bytes(expected[name])
        elif not check:
            (HERE / name).unlink()
    if stale and check:
        print(f"run make protos (grpcio-tools {metadata.version('grpcio-tools')})")
        return 1
    print(f"{len(expected)} generated modules are up to date")
    return 0


def generate(target: Path) -> None:
    """Run protoc on all .proto files, writing to `target`."""
    names = [str(path.relative_to(HERE)) for path in sorted(HERE.rglob("*.proto"))]
    # protoc's own .proto files (google/protobuf/...) come with grpcio-tools.
    include = Path(protoc.__file__).parent / "_proto"
    command = ["protoc", f"-I{HERE}", f"-I{include}"]
    with_services = [name for name in names if "\nservice " in (HERE / name).read_text()]
    for arguments in (
        [f"--python_out={target}", f"--pyi_out={target}", *names],
        [f"--grpc_python_out={target}", *with_services],
    ):
        if (status := protoc.main(command + arguments)) != 0:
            sys.exit(f"protoc exited with code {status}")


def contents(root: Path) -> dict[str, bytes]:
    """Return the contents of the generated modules under `root`, by relative path."""
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*_pb2*") if path.suffix in SUFFIXES}


if __name__ == "__main__":
    sys.exit(main())
