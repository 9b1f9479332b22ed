"""Commands load only the modules that they use, and an application that has a client imports nothing more."""

import pkgutil
import subprocess
import sys
import textwrap
import typing

import kvclient
import pytest

from tests.environment import USER_ENVIRONMENT
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

LIBRARIES = "import asyncio, json, socket, sys, click, h2.connection, kvproto.etcd.rpc_pb2"
UNUSED = {"kvclient.recipes.locks", "kvclient.api.history", "kvclient.api.watch", "psutil", "rich.console", "yaml"}


def run(program: str, *arguments: str) -> str:
    command = [sys.executable, "-W", "error", "-c", textwrap.dedent(program), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout


@pytest.mark.parametrize("command", ["put k v", "ls", "status", "member list", "lease grant 5", "user add a:b"])
def test_short_command_loads_few_modules(endpoint, command):
    program = f"""
        {LIBRARIES}
        import atexit
        before = set(sys.modules)
        atexit.register(lambda: print(*set(sys.modules) - before))
        from kvcli import main
        main()
    """
    loaded = set(run(program, "--endpoints", endpoint, *command.split()).splitlines()[-1].split())
    assert not loaded & UNUSED
    assert len(loaded) <= 115, sorted(loaded)


def test_import_loads_no_recipe_and_leaves_the_collector_as_it_was():
    program = "import gc, sys; gc.freeze(); import kvclient; assert gc.isenabled() and gc.get_freeze_count()"
    assert not UNUSED & set(run(f"{program}; print(*sys.modules)").split())


@pytest.mark.parametrize("client", ["Client", "AsyncClient"])
def test_application_with_a_client_has_imported_every_feature(client):
    """An import could fail after a change of user or an upgrade, and a signal or a fork could interrupt it."""
    program = f"""
        import sys, kvclient
        client = kvclient.{client}("unix:///nonexistent")
        loaded = set(sys.modules)
        sys.meta_path.clear()
        for name in kvclient.types.__all__:
            getattr(kvclient, name)
        print(*loaded)
    """
    modules = {module.name for module in pkgutil.walk_packages(kvclient.__path__, "kvclient.")}
    only_for_commands = {"tools", "recipes.lock_list", "model.upgrades"}
    assert modules - set(run(program).split()) == {f"kvclient.{name}" for name in only_for_commands}


def test_names_can_be_listed_and_annotations_resolved():
    run("import kvclient; assert set(kvclient.types.__all__) <= set(dir(kvclient)) & set(dir(kvclient.types))")
    assert typing.get_type_hints(kvclient.Client.lock)["return"] is kvclient.Lock
    assert not hasattr(kvclient, "Lok")


def test_client_loads_under_the_import_hook_of_pytest(tmp_path) -> None:
    """pytest rewrites all modules of an installed wheel that has a plugin, as the server's wheel does."""
    (tmp_path / "conftest.py").write_text("import pytest\npytest.register_assert_rewrite('kvclient', 'kvcommon')\n")
    (tmp_path / "test_app.py").write_text("def test_lock():\n    from kvclient.types import Lock\n")
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    environment = USER_ENVIRONMENT | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout
