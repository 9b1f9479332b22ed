"""Short programs load only the modules that they use, and the other modules can be loaded at any later time."""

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
        from kvclient.cli import main
        main()
    """
    loaded = set(run(program, "--endpoints", endpoint, *command.split()).splitlines()[-1].split())
    assert not loaded & UNUSED
    assert len(loaded) <= 115, sorted(loaded)


def test_import_loads_no_recipe_and_leaves_the_collector_as_it_was():
    program = "import gc, sys; gc.freeze(); import kvclient; assert gc.isenabled() and gc.get_freeze_count()"
    assert not UNUSED & set(run(f"{program}; print(*sys.modules)").split())


def test_first_use_needs_no_access_to_files():
    """The process may have dropped its rights, or an upgrade may have replaced the files."""
    run("""
        import sys, kvclient
        sys.meta_path.clear()
        sys.addaudithook(lambda event, _: event == "open" and sys.exit("a file was opened"))
        for name in kvclient.types.__all__:
            getattr(kvclient, name)
    """)


@pytest.mark.parametrize("interruption", ["signal", "finalizer", "thread", "fork", "exception"])
def test_first_use_can_interrupt_another_first_use(interruption):
    program = """
        import os, signal, sys, threading, weakref, kvclient
        client = kvclient.Client("unix:///nonexistent")
        locks = []

        def use(*_):
            locks.append(client.lock("name"))

        def interrupt(frame, event, _):
            if (frame.f_globals.get("__name__"), event) != ("kvclient.recipes.locks", "call"):
                return
            sys.setprofile(None)
            match sys.argv[1]:
                case "signal":
                    signal.signal(signal.SIGUSR1, use)
                    signal.raise_signal(signal.SIGUSR1)
                case "finalizer":
                    weakref.finalize(set(), use)
                case "thread":
                    (thread := threading.Thread(target=use)).start()
                    thread.join()
                case "fork":
                    if os.fork() == 0:
                        use()
                        os._exit(0)
                    assert os.wait()[1] == 0
                    use()
                case "exception":
                    raise KeyboardInterrupt

        sys.setprofile(interrupt)
        try:
            use()
        except KeyboardInterrupt:
            use()
            use()
        from kvclient.recipes.locks import AsyncLock
        assert [(type(lock), type(lock._inner)) for lock in locks] == [(kvclient.Lock, AsyncLock)] * 2
    """
    run(program, interruption)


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
