"""Lets `kv-client` start without importing the features that its command does not use.

An application never depends on this. It gets its client from the package `kvclient`, which first imports every module.
"""

import importlib
from collections.abc import Callable
from importlib.util import find_spec
from types import ModuleType


def import_on_first_use(package: str) -> Callable[[str], ModuleType]:
    """Return a `__getattr__` for `package`, with which `package.name` imports the submodule of that name."""

    def get_submodule(name: str) -> ModuleType:
        if find_spec(f"{package}.{name}") is None:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return importlib.import_module(f"{package}.{name}")

    return get_submodule
