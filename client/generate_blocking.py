"""Generates the methods of the blocking classes from their asyncio twins. `--check` only compares them.

In each blocking class, everything below the line `MARKER` is generated: a method that forwards its call, for each
public method of the twin that the class does not define above that line. A method above the line has a body of its own,
and gets only its signature and its docstring from the twin.

Editors and type checkers read source text, so they would not see methods that were made at run time. Nor do stubs help,
because Jedi takes docstrings from the implementation.
"""

import ast
import re
import subprocess
import sys
import textwrap
from pathlib import Path

PACKAGE = Path(__file__).parent / "kvclient"
INDENT = " " * 4
MARKER = f"{INDENT}# `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.\n"
ONLY_ASYNC = ("aclose", "loss_error", "next_nowait")  # public methods that the blocking classes do not have

Function = ast.FunctionDef | ast.AsyncFunctionDef


def classes(source: str) -> list[ast.ClassDef]:
    """Return the classes at the top level of a module."""
    return [node for node in ast.parse(source).body if isinstance(node, ast.ClassDef)]


def methods(cls: ast.ClassDef) -> dict[str, list[Function]]:
    """Return the definitions of each method: its overloads, if any, and then its implementation."""
    found: dict[str, list[Function]] = {}
    for node in cls.body:
        if isinstance(node, Function):
            found.setdefault(node.name, []).append(node)
    return found


def to_blocking(code: str, modules: dict[str, str]) -> str:
    """Replace each asyncio class in `code`, such as `recipes.locks.AsyncLock`, with its blocking twin."""
    code = re.sub(r"\b\w+\.\w+\.Async(\w+)", lambda found: f"blocking.{modules[found[1]]}.{found[1]}", code)
    return re.sub(r"\bAsync(?=[A-Z])", "", code)


def declaration(definitions: list[Function], modules: dict[str, str]) -> str:
    """Return all of a blocking method but its body."""

    def signature(method: Function) -> str:
        assert method.returns is not None
        decorators = "".join(f"@{ast.unparse(decorator)}\n" for decorator in method.decorator_list)
        header = f"def {method.name}({ast.unparse(method.args)}) -> {ast.unparse(method.returns)}:"
        return to_blocking(decorators + header, modules)

    *overloads, method = definitions
    lines = [*(f"{signature(overload)} ..." for overload in overloads), signature(method)]
    if docstring := ast.get_docstring(method):
        lines.append(textwrap.indent(f'"""{docstring}\n"""' if "\n" in docstring else f'"""{docstring}"""', INDENT))
    return textwrap.indent("\n".join(lines), INDENT) + "\n"


def forwarding_body(method: Function, class_name: str, modules: dict[str, str]) -> str:
    """Return the statement that passes a call on to `method` of the twin."""
    assert method.returns is not None
    arguments = [argument.arg for argument in method.args.args[1:]]
    arguments += [f"{argument.arg}={argument.arg}" for argument in method.args.kwonlyargs]
    arguments += [f"**{method.args.kwarg.arg}"] if method.args.kwarg else []
    member = f"self._inner.{method.name}"
    is_property = "property" in map(ast.unparse, method.decorator_list)
    call = member if is_property else f"{member}({', '.join(arguments)})"
    returned = ast.unparse(method.returns).strip("'").partition("[")[0]

    if isinstance(method, ast.AsyncFunctionDef) and class_name == "Client":  # see `kvclient.blocking.client`
        result = f"run_inline(partial({', '.join([member, *arguments])}))"
    elif isinstance(method, ast.AsyncFunctionDef):
        result = f"self._run({call})"
    elif returned == "AsyncIterator":
        result = f"iterate_inline({call})"
    elif "Async" in returned:
        result = f"{to_blocking(returned, modules)}({call}, self._run)"
    else:
        result = call
    return f"{INDENT * 2}{'' if returned == 'None' else 'return '}{result}\n"


def declaration_lines(definitions: list[Function]) -> slice:
    """Return the indexes of the lines that `declaration` replaces."""
    first, method = definitions[0], definitions[-1]
    start = min(node.lineno for node in (first, *first.decorator_list)) - 1
    end = method.body[0].end_lineno if ast.get_docstring(method) else method.body[0].lineno - 1
    return slice(start, end)


def updated_class(source: str, twin: ast.ClassDef, modules: dict[str, str]) -> str:
    """Return the source of a blocking class, with the declarations and the forwarding methods of its twin."""
    written, marker, _ = source.partition(MARKER)
    (cls,) = classes(written)
    own_methods = methods(cls)
    twin_methods = {
        name: definitions
        for name, definitions in methods(twin).items()
        if not (name.startswith("_") or name in ONLY_ASYNC) or (cls.name, name) == ("Client", "__init__")
    }
    lines = written.splitlines(keepends=True)
    for name, definitions in reversed(own_methods.items()):  # from the end, so that the line numbers stay valid
        if name in twin_methods:
            lines[declaration_lines(definitions)] = [declaration(twin_methods[name], modules)]
    lines.append(marker)
    for name, definitions in twin_methods.items():
        if marker and name not in (*own_methods, "close"):  # an iterator inherits its `close`
            lines += ["\n", declaration(definitions, modules), forwarding_body(definitions[-1], cls.name, modules)]
    return "".join(lines)


def updated(path: Path, twins: dict[str, ast.ClassDef], modules: dict[str, str]) -> str:
    """Return the new source of a module of blocking classes."""
    source = path.read_text(encoding="utf-8")
    lines = source.splitlines(keepends=True)
    for cls in reversed(classes(source)):
        end = cls.end_lineno or cls.lineno
        while end < len(lines) and lines[end].startswith((INDENT, "\n")):  # the marker may be the last line
            end += 1
        span = slice(cls.lineno - 1, end)
        lines[span] = [updated_class("".join(lines[span]), twins[f"Async{cls.name}"], modules)]
    command = [sys.executable, "-m", "ruff", "format", "--stdin-filename", str(path)]
    return subprocess.check_output(command, input="".join(lines), encoding="utf-8")  # noqa: S603


def main() -> None:
    """Update or check every module of blocking classes."""
    twins = {cls.name: cls for path in PACKAGE.rglob("*.py") for cls in classes(path.read_text(encoding="utf-8"))}
    paths = sorted(PACKAGE.glob("blocking/[!_]*.py"))
    modules = {cls.name: path.stem for path in paths for cls in classes(path.read_text(encoding="utf-8"))}
    for path in paths:
        text = updated(path, twins, modules)
        if sys.argv[1:] != ["--check"]:
            path.write_text(text, encoding="utf-8")
        elif text != path.read_text(encoding="utf-8"):
            sys.exit(f"{path} differs from the asyncio classes; edit those, and run `make blocking`")


if __name__ == "__main__":
    main()
