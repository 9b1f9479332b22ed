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

ROOT = Path(__file__).resolve().parents[1]
PROTOS = ROOT / "protos"
# Each package with .proto files: the directory that it is imported from, its path, and the file whose service is called
# through a grpcio stub. The other services need only their messages.
PACKAGES = ((PROTOS, "kvproto", "paxos.proto"), (ROOT, "examples/minimal_store", "store.proto"))
SUFFIXES = (".py", ".pyi")


def main() -> int:
    """Update or check the modules, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else None)
    parser.add_argument("--check", action="store_true", help="change nothing; exit 1 if something would change")
    check = parser.parse_args().check
    expected: dict[str, bytes] = {}
    actual: dict[str, bytes] = {}
    with tempfile.TemporaryDirectory() as scratch:
        for base, package, with_stub in PACKAGES:
            target = Path(scratch) / base.relative_to(ROOT)
            target.mkdir(exist_ok=True)
            generate(base, package, with_stub, target)
            expected |= contents(target / package, root=Path(scratch))
            actual |= contents(base / package, root=ROOT)
    stale = sorted(name for name in expected.keys() | actual.keys() if expected.get(name) != actual.get(name))
    for name in stale:
        change = "is missing" if name not in actual else "has no .proto file" if name not in expected else "differs"
        print(f"{name} {change}")
        if not check and name in expected:
            (ROOT / name).write_bytes(expected[name])
        elif not check:
            (ROOT / name).unlink()
    if stale and check:
        print(f"run make protos (grpcio-tools {metadata.version('grpcio-tools')})")
        return 1
    print(f"{len(expected)} generated modules are up to date")
    return 0


def generate(base: Path, package: str, with_stub: str, target: Path) -> None:
    """Run protoc on the .proto files in `base / package`, writing to `target / package`."""
    names = [str(path.relative_to(base)) for path in sorted((base / package).rglob("*.proto"))]
    # protoc's own .proto files (google/protobuf/...) come with grpcio-tools.
    include = Path(protoc.__file__).parent / "_proto"
    command = ["protoc", f"-I{PROTOS}", f"-I{base}", f"-I{include}"]
    for arguments in (
        [f"--python_out={target}", f"--pyi_out={target}", *names],
        [f"--grpc_python_out={target}", f"{package}/{with_stub}"],
    ):
        if (status := protoc.main(command + arguments)) != 0:
            sys.exit(f"protoc exited with code {status}")


def contents(directory: Path, *, root: Path) -> dict[str, bytes]:
    """Return the contents of the generated modules under `directory`, by path relative to `root`."""
    paths = [path for path in directory.rglob("*_pb2*") if path.suffix in SUFFIXES]
    return {str(path.relative_to(root)): path.read_bytes() for path in paths}


if __name__ == "__main__":
    sys.exit(main())
