"""What the result of a check depends on: the product, and the files that the check runs or reads.

Those files are found by following imports, and strings that name a file, a folder or a module. A string that only looks
like a name costs a needless run. A file that a job reaches in another way must be among its `reads`.
"""

import ast
import hashlib
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path, PurePosixPath

from tests.release_check.runner import Job

PRODUCT = ("kvstore", "client", "protos", "simulator", "pyproject.toml", "requirements.lock")


class Sources:
    """The files that git tracks in a repository, with their uncommitted changes."""

    def __init__(self, repository: Path) -> None:
        listed = subprocess.run(["git", "ls-files", "-z"], cwd=repository, check=True, capture_output=True, text=True)
        self._repository = repository
        self._files_in: dict[str, set[str]] = defaultdict(set)  # by folder; a file contains itself
        for file in listed.stdout.split("\0"):
            if (repository / file).is_file():
                for path in (file, *PurePosixPath(file).parents):
                    self._files_in[str(path)].add(file)
        self._product = self._files_at(PRODUCT)
        self._used_by = cache(self._find_used_by)

    def product_hash(self) -> str:
        return self._hash(self._product)

    def check_hashes(self, jobs: Iterable[Job]) -> dict[str, str]:
        """Return a hash of each check's commands, tests and files, without the product."""
        by_check = defaultdict(list)
        for job in jobs:
            by_check[job.check].append(job)
        return {check: self._hash(self.files_of(own), repr(own)) for check, own in by_check.items()}

    def files_of(self, jobs: Sequence[Job]) -> set[str]:
        """Return the files outside the product that the jobs run or read."""
        found = {test.partition("::")[0] for job in jobs for test in job.tests}
        found.update(file for job in jobs for word in job.command for file in self._files_of_module(word, is_run=True))
        waiting = list(found)
        while waiting:
            new = self._used_by(waiting.pop()) - found - self._product
            found |= new
            waiting += new
        return (found | self._files_at(path for job in jobs for path in job.reads)) - self._product

    def _find_used_by(self, file: str) -> set[str]:
        path = PurePosixPath(file)
        if path.suffix != ".py":
            return set()
        tree = ast.parse((self._repository / file).read_bytes())
        strings = set(_strings(tree))
        # "tests" and "." are too common to be taken for folders.
        used = self._files_at({text.partition("::")[0].strip("/") for text in strings} - {"tests", "."})
        for module in _imports(tree):
            used |= self._files_of_module(module, is_run=False)
        for word in " ".join(strings).split():
            if "." in word:
                used |= self._files_of_module(word, is_run=True)
        for other in map(PurePosixPath, self._files_in[str(path.parent)]):
            if other.parent == path.parent and (other.suffix != ".py" or other.name in strings):
                used.add(str(other))  # data and scripts beside the file
        if path.name.startswith("test_"):
            used |= self._files_at(f"{folder}/conftest.py" for folder in path.parents)
        return used

    def _files_of_module(self, module: str, *, is_run: bool) -> set[str]:
        path = module.replace(".", "/")
        own = self._files_at([f"{path}.py", f"{path}/__init__.py", *([f"{path}/__main__.py"] if is_run else [])])
        return own | self._files_at(f"{package}/__init__.py" for package in PurePosixPath(path).parents if own)

    def _files_at(self, paths: Iterable[str]) -> set[str]:
        return {file for path in paths for file in self._files_in.get(path, ())}

    def _hash(self, files: set[str], text: str = "") -> str:
        digest = hashlib.sha256(text.encode())
        for file in sorted(files):
            digest.update(file.encode() + hashlib.sha256((self._repository / file).read_bytes()).digest())
        return digest.hexdigest()[:12]


def _imports(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield str(node.module)
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def _strings(tree: ast.Module) -> Iterator[str]:
    """Yield every string but the docstrings, which name files without using them."""
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield node.value
