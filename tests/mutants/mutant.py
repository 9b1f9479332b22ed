"""Temporary text edits of production functions.

The function's code object is replaced in place, so existing references to the function run the mutant too. An edit that
no longer matches the source raises an error and must be updated with the code.
"""

import builtins
import dis
import inspect
import re
import textwrap
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

ROOT = Path(__file__).parents[2]
_EDITED_FILENAME = "<mutant>"  # identifies edited code in tracebacks


@dataclass(frozen=True, slots=True)
class Edit:
    """Replaces `old`, which must occur exactly once, with `new` in a function, method or property."""

    function: Callable[..., Any] | property
    old: str
    new: str

    @property
    def location(self) -> str:
        function = self.target
        return f"{function.__module__.removeprefix('kvstore.')}.{function.__qualname__}"

    @property
    def target(self) -> FunctionType:
        function = self.function.fget if isinstance(self.function, property) else self.function
        function = inspect.unwrap(getattr(function, "__func__", function))
        assert isinstance(function, FunctionType), self.function
        return function

    def apply(self, source: str) -> str:
        """Return the edited source. Raises ValueError unless `old` occurs exactly once."""
        if source.count(self.old) != 1:
            raise ValueError(f"{self.location} contains {self.old!r} {source.count(self.old)} times, expected once")
        return source.replace(self.old, self.new)


@dataclass(frozen=True, slots=True, init=False)
class Mutant:
    """A deliberate bug, identified by its description. It needs several edits if several checks prevent the bug.

    `test` is the pytest id of a deterministic, in-process test that fails with the mutant. If it is empty, a random
    simulation run must catch the mutant. Set it if the simulator needs more than about ten seeds to do so.
    """

    description: str
    edits: tuple[Edit, ...]
    test: str

    def __init__(self, description: str, *edits: Edit, test: str = "") -> None:
        object.__setattr__(self, "description", description)
        object.__setattr__(self, "edits", edits)
        object.__setattr__(self, "test", test)

    def validate(self) -> None:
        """Check that the mutant still fits the code, without running anything.

        Raises:
            ValueError: If an edit does not apply or uses an unknown name, or the named test does not exist.
        """
        before = {edit: _names(edit.target.__code__) for edit in self.edits}
        with self.activate():
            for edit, names in before.items():
                # An edit that uses a since-renamed name would fail tests for that reason, and falsely count as caught.
                added = _names(edit.target.__code__) - names
                if unknown := (added - _known_names()) | _undefined_globals(edit.target):
                    raise ValueError(f"the edit of {edit.location} uses unknown names: {sorted(unknown)}")
        if self.test:
            file, _, name = self.test.partition("[")[0].partition("::")
            if not (ROOT / file).is_file() or f"def {name}(" not in (ROOT / file).read_text():
                raise ValueError(f"there is no test {self.test}")

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Patch the code for the duration of the block. Raises ValueError if an edit does not apply."""
        by_function: dict[FunctionType, list[Edit]] = {}
        for edit in self.edits:
            by_function.setdefault(edit.target, []).append(edit)
        with ExitStack() as stack:
            for function, edits in by_function.items():
                stack.enter_context(_patch(function, edits))
            yield


def _walk(code: CodeType) -> Iterator[CodeType]:
    """Yield `code` and all code objects nested in it, outermost first."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _walk(constant)


def _names(code: CodeType) -> set[str]:
    return {name for inner in _walk(code) for name in inner.co_names}


def _undefined_globals(function: FunctionType) -> set[str]:
    instructions = (instruction for code in _walk(function.__code__) for instruction in dis.get_instructions(code))
    used = {instruction.argval for instruction in instructions if instruction.opname == "LOAD_GLOBAL"}
    return used - function.__globals__.keys() - vars(builtins).keys()


def is_caused_by_outdated_mutant(error: BaseException | None) -> bool:
    """Return whether `error` arose because edited code uses a name that no longer exists, not from the intended bug."""
    if error is None:
        return False
    # An AttributeError on None points to a wrong value, which the bug may cause, rather than to a missing name.
    if isinstance(error, NameError) or (isinstance(error, AttributeError) and error.obj is not None):
        return traceback.extract_tb(error.__traceback__)[-1].filename == _EDITED_FILENAME
    return is_caused_by_outdated_mutant(error.__cause__)


@cache
def _known_names() -> set[str]:
    paths = [path for folder in ("kvstore", "client", "simulator") for path in (ROOT / folder).rglob("*.py")]
    return {word for path in paths for word in re.findall(r"\w+", path.read_text())}


@contextmanager
def _patch(function: FunctionType, edits: Iterable[Edit]) -> Iterator[None]:
    source = textwrap.dedent(inspect.getsource(function))
    for edit in edits:
        source = edit.apply(source)
    original = function.__code__
    function.__code__ = _compile(source, function)
    try:
        yield
    finally:
        function.__code__ = original


def _compile(source: str, function: FunctionType) -> CodeType:
    module = compile(_wrap_in_class(source, function), _EDITED_FILENAME, "exec")
    code = next(code for code in _walk(module) if code.co_name == function.__name__)
    assert code.co_freevars == function.__code__.co_freevars, f"{function.__qualname__}: the closure may not change"
    return code


def _wrap_in_class(source: str, function: FunctionType) -> str:
    """Wrap a method in its class, so that name mangling and `super()` compile as in the original."""
    owner = function.__qualname__.rpartition(".")[0].rpartition(".")[2]
    if not owner or owner == "<locals>":
        return source
    return f"class {owner}:\n" + textwrap.indent(source, "    ")
