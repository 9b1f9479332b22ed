"""``python -m tests.net.http2 CORPUS -runs=1000000``: atheris looks for bytes that break the connection.

It is led by the branches that they reach. The options are libFuzzer's; what is worth keeping goes into the directory.
"""

import sys
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["kvstore.net.http2", "hpack"]):
    from tests.net.http2.fuzz import SEEDS, abuse


def main() -> None:
    for corpus in sys.argv[1:]:
        if not corpus.startswith("-"):
            Path(corpus).mkdir(exist_ok=True)
            for number, seed in enumerate(SEEDS):
                Path(corpus, f"seed-{number}").write_bytes(b"\xff" + seed)
    atheris.Setup(sys.argv, abuse)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
