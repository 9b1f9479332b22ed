"""The files that the browser loads for the playground.

The documentation site includes these files. `python -m playground.bundle DIR` writes them to DIR, so that they can be
served without the site. This module needs only the standard library, so that `make playground` installs no Python
package.
"""

import re
import sys
from io import BytesIO
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

_ROOT: Final = Path(__file__).resolve().parents[1]
PYODIDE: Final = _ROOT / ".tools/pyodide"
_RUNTIME: Final = ("pyodide.mjs", "pyodide.asm.mjs", "pyodide.asm.wasm", "python_stdlib.zip", "pyodide-lock.json")
_SOURCES: Final = ("kvstore/__init__.py", "kvstore/paxos/*.py", "playground/*.py", "playground/*.json")


def zip_sources() -> bytes:
    """Return a ZIP archive of the source files of `kvstore.paxos` and of this package."""
    buffer = BytesIO()
    with ZipFile(buffer, "w") as archive:
        for path in sorted(path for pattern in _SOURCES for path in _ROOT.glob(pattern)):
            archive.writestr(ZipInfo(path.relative_to(_ROOT).as_posix()), path.read_bytes(), ZIP_DEFLATED)
    return buffer.getvalue()


def site_files() -> dict[str, bytes]:
    """Return the contents of the page and of every file that it loads, keyed by relative path."""
    if not PYODIDE.is_dir():
        raise FileNotFoundError(f"the playground needs Pyodide in {PYODIDE}; run `make playground`")
    return {
        **{path.name: path.read_bytes() for path in (_ROOT / "playground/web").iterdir()},
        **{f"pyodide/{name}": (PYODIDE / name).read_bytes() for name in _RUNTIME},
        "sources.zip": zip_sources(),
    }


def write_without_site(directory: Path) -> None:
    """Write the files into `directory`, without the links to the documentation."""
    files = site_files()
    files["index.html"] = re.sub(rb' href="\.\./[^"]*"', b"", files["index.html"])
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


if __name__ == "__main__":
    write_without_site(Path(sys.argv[1]))
