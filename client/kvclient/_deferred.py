"""Loads the client's larger features, such as locks and history, when a program first uses them.

`_deferred.history` is the module `kvclient.api.history`, and so on. `kvclient.types` gets its classes here too.

An `import` statement inside a function would be simpler, but it fails at some of the times when a client is used:

- The process may have dropped its right to read the files, or an upgrade may have replaced them. So the bytecode is
  read when `kvclient` is imported. That is quick, since the time of an import goes into running the code.
- An import holds a lock and publishes a half-built module. A signal handler or a finalizer that interrupted the import
  would find that module, and a child that was forked meanwhile would inherit it. So `load` takes no lock, and publishes
  only a finished module. If two callers run a module's code at once, both use the module that was finished first.

The top level of a deferred module must therefore have no side effects. It may import only modules that `import
kvclient` loads, and other deferred modules, in the form `from kvclient.api.watch import AsyncWatch`.
"""

import importlib
import sys
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from kvclient.api import history, lease, plan, renewal, watch
    from kvclient.recipes import live, mirror

__all__ = ["history", "lease", "live", "load", "mirror", "plan", "renewal", "watch"]

_MODULES_BY_PACKAGE: Final = {
    "kvclient.api": "_guards _many_leases _task_state auth cancel_scope changes cluster history keep_alive lease "
    "maintenance plan quotas readable renewal watch",
    "kvclient.blocking": "api auth cluster maintenance quotas recipes",
    "kvclient.model": "reports",
    "kvclient.recipes": "_contenders _description _overlay _put_once _queue_cache _slash group informer "
    "live locks mirror semaphore",
    "kvcommon": "backup_files data_files durations sizes",
}


def _read(name: str) -> tuple[ModuleSpec, CodeType | None]:
    """Return a module's spec and its bytecode. The loader of an import hook, such as pytest's, may not provide that."""
    spec: Any = find_spec(name)
    return spec, spec.loader.get_code(name) if hasattr(spec.loader, "get_code") else None


_NAMES: Final = [f"{package}.{name}" for package, names in _MODULES_BY_PACKAGE.items() for name in names.split()]
_BYTECODE: Final = {name: _read(name) for name in _NAMES}


def load(name: str) -> ModuleType:
    """Return the module with this full name, and first run its code if it is a deferred module that is not loaded."""
    if name in sys.modules:
        return importlib.import_module(name)  # waits if another thread is running an `import` statement for the module
    spec, code = _BYTECODE[name]
    if code is None:
        return importlib.import_module(name)
    for imported in code.co_names:  # these include the module name of each `import` statement
        if imported in _BYTECODE:
            load(imported)
    module = module_from_spec(spec)
    exec(code, vars(module))  # noqa: S102
    module = sys.modules.setdefault(name, module)
    package, _, attribute = name.rpartition(".")
    setattr(sys.modules[package], attribute, module)
    return module


if not TYPE_CHECKING:  # a type checker would take any misspelled name for valid

    def __getattr__(name: str) -> ModuleType:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        package = "kvclient.recipes" if name in ("live", "mirror") else "kvclient.api"
        globals()[name] = load(f"{package}.{name}")
        return globals()[name]
