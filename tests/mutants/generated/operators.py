"""Makes the mutants of a package, one function at a time.

Cosmic Ray's own operators negate a condition, which almost any test notices. Those here remove a rule instead: they fix
the value of a condition, or drop a call.
"""

import ast
import importlib
import inspect
import re
import textwrap
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import reduce
from pathlib import Path
from types import FunctionType

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.operators.operator import Operator
from cosmic_ray.plugins import get_operator
from parso.python.tree import Name
from parso.tree import NodeOrLeaf

from tests.mutants.generated.packages import Package
from tests.mutants.mutant import ROOT, Edit, Mutant

_ANY_CALL = re.compile(r"(?!assert_never)")
_CALL_OF_CHECK = re.compile(r"(await |yield from )?[\w.]*(check|verify|authorize|require|validate|permissions)\w*\(")

# The new comparison, Cosmic Ray's name for the change, and the value of the old comparison where the two differ.
_BOUNDS = (("<=", "Lt_LtE", False), ("<", "LtE_Lt", True), (">=", "Gt_GtE", False), (">", "GtE_Gt", True))


class FixCondition(Operator):
    """Gives a condition a constant value. It is still evaluated, because it may assign a name."""

    def __init__(self, *, value: bool) -> None:
        self._value = value

    def mutation_positions(self, node):
        if self._value in _values_to_try(node):
            yield node.start_pos, node.end_pos

    def mutate(self, node, index):
        return _replace(node, f"(({_code(node)}) {'or True' if self._value else 'and False'})")

    @classmethod
    def examples(cls):
        return ()


class RemoveCall(Operator):
    """Skips a statement that is a call, if its start matches a pattern."""

    def __init__(self, pattern: re.Pattern[str]) -> None:
        self._pattern = pattern

    def mutation_positions(self, node):
        is_statement = node.type in ("atom_expr", "yield_expr") and node.parent.type == "simple_stmt"
        if is_statement and self._pattern.match(_code(node)):
            yield node.start_pos, node.end_pos

    def mutate(self, node, index):
        return _replace(node, f"False and ({_code(node)})")  # a generator must keep its `yield`

    @classmethod
    def examples(cls):
        return ()


def _values_to_try(node: NodeOrLeaf) -> tuple[bool, ...]:
    if node.parent is None or node.type in ("keyword", "operator"):
        return ()
    if node.parent.type in ("and_test", "or_test"):
        return (node.parent.type == "and_test",)  # leaves the decision to the other operands
    previous = node.get_previous_sibling()
    if previous == "while":
        return (False,)
    if previous not in ("if", "elif"):
        return ()
    # Where the operands get one value, giving it to the whole condition as well would show nothing new.
    return {"and_test": (False,), "or_test": (True,)}.get(node.type, (False, True))


def _code(node: NodeOrLeaf) -> str:
    return node.get_code(include_prefix=False)


def _replace(node: NodeOrLeaf, code: str) -> NodeOrLeaf:
    return Name(code, node.start_pos, prefix=node.get_first_leaf().prefix)


@dataclass(frozen=True)
class Generated:
    """One mutant of a function. It acts like the original unless `expression` has a truth value in `differs_at`."""

    name: str
    function: FunctionType
    source: str
    operator: Operator
    occurrence: int
    expression: NodeOrLeaf
    differs_at: tuple[bool, ...]

    @property
    def place(self) -> str:
        code = self.function.__code__
        return f"{Path(code.co_filename).relative_to(ROOT)}:{code.co_firstlineno + self.expression.start_pos[0] - 1}"

    def build(self) -> Mutant:
        mutated = mutate_code(self.source, self.operator, self.occurrence)
        return Mutant(self.name, Edit(self.function, self.source, mutated))


def generate(package: Package) -> Iterator[Generated]:
    """Yield the mutants of a package. Their names have no line numbers, so they outlast edits elsewhere."""
    operators = [
        ("False", FixCondition(value=False), (True,)),
        ("True", FixCondition(value=True), (False,)),
        ("removed", RemoveCall(_ANY_CALL if package.is_thorough else _CALL_OF_CHECK), (False, True)),
    ]
    if package.is_thorough:
        for change, name, value in _BOUNDS:
            operators.append((change, get_operator(f"core/ReplaceComparisonOperator_{name}")(), (value,)))
    names: Counter[str] = Counter()
    for function, source in dict(_functions(package)).items():
        nodes = list(ast_nodes(get_ast(source)))
        for change, operator, differs_at in operators:
            places = [node for node in nodes for _ in operator.mutation_positions(node)]
            for occurrence, node in enumerate(places):
                if node.search_ancestor("assert_stmt"):  # correct code passes a weaker assertion too
                    continue
                module = function.__module__.removeprefix("kvstore.")
                name = f"{module}.{function.__qualname__}: {' '.join(_code(node).split())} -> {change}"
                names[name] += 1
                if names[name] > 1:
                    name += f" ({names[name]})"
                yield Generated(name, function, source, operator, occurrence, node, differs_at)


def _functions(package: Package) -> Iterator[tuple[FunctionType, str]]:
    for files, pattern in package.sources.items():
        for path in sorted((ROOT / "kvstore").glob(files)):
            parts = path.relative_to(ROOT).with_suffix("").parts
            module = importlib.import_module(".".join(parts).removesuffix(".__init__"))
            for names in _function_names(ast.parse(path.read_text())):
                member = reduce(getattr, names, module)
                function = Edit(getattr(member, "func", member), "", "").target  # `func` is of a cached property
                source = textwrap.dedent(inspect.getsource(function))
                if re.search(pattern, source):
                    yield function, source


def _function_names(scope: ast.Module | ast.ClassDef) -> Iterator[tuple[str, ...]]:
    for node in scope.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield (node.name,)
        elif isinstance(node, ast.ClassDef):
            yield from ((node.name, *names) for names in _function_names(node))
