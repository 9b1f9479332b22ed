"""`kvstore.paxos` can be used without the rest of kvstore."""

import re
import subprocess
import sys
from pathlib import Path

from kvstore import paxos
from kvstore.paxos import durability, effects, messages, types


def test_imports_only_the_standard_library() -> None:
    program = "import sys; before = set(sys.modules); import kvstore.paxos; print(*set(sys.modules) - before)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    foreign = {name for name in modules if name.partition(".")[0] not in sys.stdlib_module_names}
    assert {name for name in foreign if not name.startswith("kvstore.paxos")} <= {"kvstore"}


def test_exports_every_type_that_a_driver_handles() -> None:
    classes = {
        name
        for module in (durability, effects, messages, types)
        for name, value in vars(module).items()
        if isinstance(value, type) and value.__module__ == module.__name__
    }
    assert classes - set(paxos.__all__) == {"DurabilityBarrier", "Outbox"}


def test_mentions_no_flag_or_command_of_kvstore() -> None:
    for path in Path(paxos.__file__).parent.glob("*.py"):
        assert not re.findall(r"--[a-z]+|kv-[a-z]+", path.read_text(encoding="utf-8")), path
