"""Shows a plan, asks for confirmation and commits the plan, for `kv-client import`, `rollback`, `cp` and `mv`.

A *plan* lists the writes that the command would make, and comes from a dry run. `kv-client diff` also uses the
functions that print differences.
"""

import sys
from collections.abc import Callable, Iterable
from typing import Any, Final, Self

import click
from kvclient.model.changes import Difference, Plan
from kvclient.model.keys import to_printable
from kvclient.model.results import KeyValue

from kvcli.common import ExitCode, fail, preview, print_error
from kvcli.matching import unified_diff
from kvcli.output import render

_COLORS: Final = {"+": "green", "-": "red", "@": "cyan"}  # by the first character of a diff's line
_NAMED_KEYS_MAX: Final = 10  # how many keys are listed in the message about keys that were left out

YES_OPTION: Final = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
DRY_RUN_OPTION: Final = click.option(
    "--dry-run", is_flag=True, help="Only show the changes. Needs no permission to write."
)
SHOW_VALUES_OPTION: Final = click.option(
    "--show-values",
    is_flag=True,
    help="Show values, which may be secret. Otherwise they are shown only before a confirmation in a terminal.",
)
IN_STEPS_OPTION: Final = click.option(
    "--in-steps",
    is_flag=True,
    help="Allow several transactions instead of one, if the change is too large or others keep writing to the folder. "
    "Readers may then see a partial change.",
)


class TemporaryKeys:
    """Counts the keys that a command leaves out because they have a TTL or a lease.

    They are reported on stderr at the end of the `with` block.
    """

    def __init__(self) -> None:
        self._count = 0
        self._first: list[bytes] = []

    def add(self, *keys: bytes) -> None:
        """Count keys, and remember the first few."""
        self._count += len(keys)
        self._first += keys[: _NAMED_KEYS_MAX - len(self._first)]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._count:
            keys = "1 temporary key, which has" if self._count == 1 else f"{self._count} temporary keys, which have"
            print_error(f"left out {keys} a TTL or a lease: {_name_keys(self._first, self._count)}")


def show_and_commit(
    plan: Plan,
    commit: Callable[..., Plan],
    *,
    question: str | None,
    dry_run: bool,
    output: str | None,
    show_values: bool,
) -> Plan:
    """Show `plan`, the result of a dry run, and commit it. Exit if the user declines.

    Args:
        commit: Makes the changes. It is called with `unchanged_since`, the revision on which `plan` is based.
        question: The confirmation to ask for, or None to commit without asking.

    Returns:
        The committed plan, or `plan` itself if it is empty or `dry_run` is set.
    """
    if plan.differences and output != "json":
        # A terminal alone does not show that a person is reading, because many CI jobs have one and log its output.
        is_asking = question is not None and not dry_run and _is_interactive()
        print_plan(plan, show_values=show_values or is_asking)
        click.echo(_summarize(plan))
    with TemporaryKeys() as left_out:
        left_out.add(*plan.leased_keys)

    if plan.differences and not dry_run:
        if question:
            if output == "json":
                raise click.UsageError("with JSON output, pass --yes or --dry-run")
            if not _confirm(question):
                fail(ExitCode.NEGATIVE_RESULT, "nothing was written; answer y, or pass --yes")
        plan = commit(unchanged_since=plan.base_revision)
    if output == "json":
        render.print_json(plan_json(plan, show_values=show_values))
    return plan


def count_keys(count: int) -> str:
    """Return a phrase such as "1 key" or "2 keys"."""
    return "1 key" if count == 1 else f"{count} keys"


def plan_json(plan: Plan, *, show_values: bool) -> dict[str, Any]:
    """Convert a plan to JSON."""
    return {
        "to": plan.to,
        "base_revision": plan.base_revision,
        "revision": plan.revision,
        "revisions": plan.revisions,
        "differences": differences_json(plan.differences, show_values=show_values),
        **render.text_list_fields("leased_keys", plan.leased_keys),
    }


def differences_json(differences: Iterable[Difference], *, show_values: bool = True) -> list[dict[str, Any]]:
    """Convert differences to JSON."""

    def convert(kv: KeyValue | None) -> dict[str, Any] | None:
        if kv is None:
            return None
        return render.kv_json(kv) if show_values else without_value(render.kv_json(kv))

    return [
        {
            **render.text_field("key", item.key),
            "old": convert(item.old),
            "new": convert(item.new),
        }
        for item in differences
    ]


def without_value(kv: dict[str, Any]) -> dict[str, Any]:
    """Remove the value from the JSON of a key."""
    return {name: field for name, field in kv.items() if name not in ("value", "value_base64")}


def print_plan(plan: Plan, *, show_values: bool) -> None:
    """Print a diff or, without `show_values`, only the names of the keys."""
    if show_values:
        print_differences(plan.differences)
    else:
        print_changed_keys(plan.differences)


def print_changed_keys(differences: Iterable[Difference]) -> None:
    """Print whether each key is added, changed or deleted."""
    for item in differences:
        click.echo(f"{_action(item)} {to_printable(item.key)}")


def _action(item: Difference) -> str:
    if item.old is None:
        return "add"
    return "delete" if item.new is None else "change"


def print_differences(differences: Iterable[Difference]) -> None:
    """Print a unified diff, in color on a terminal."""
    for item in differences:
        for sign, kv in (("---", item.old), ("+++", item.new)):
            click.secho(f"{sign} {to_printable(item.key)} ({_origin(kv)})", bold=True)
        old = _lines(item.old)
        new = _lines(item.new)
        line_count = max(len(old), len(new))
        for line in map(to_printable, unified_diff(old, new)):
            is_hunk_header = line.startswith("@")
            if line_count > 1 or not is_hunk_header:
                click.secho(line, fg=_COLORS.get(line[0]))


def _summarize(plan: Plan) -> str:
    added = sum(item.old is None for item in plan.differences)
    deleted = sum(item.new is None for item in plan.differences)
    changed = len(plan.differences) - added - deleted
    target = f" back to {plan.to}" if plan.to else ""
    return f"{added} to add, {changed} to change, {deleted} to delete, from revision {plan.base_revision}{target}"


def _name_keys(first: Iterable[bytes], count: int) -> str:
    """List the `first` few of `count` keys, as in "a, b and 3 more"."""
    names = [preview(key) for key in first]
    more = f" and {count - len(names)} more" if count > len(names) else ""
    return ", ".join(names) + more


def _is_interactive() -> bool:
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stdout))


def _confirm(question: str) -> bool:
    """Ask a yes-or-no question on stderr. End of input means no, whereas `click.confirm` treats it as an interrupt."""
    click.echo(f"{question} [y/N] ", nl=False, err=True)
    if sys.stdin is None:
        return False
    answer = sys.stdin.readline()
    return answer.strip().lower() in {"y", "yes"}


def _origin(kv: KeyValue | None) -> str:
    """Say where one side of a diff comes from. A value without a revision comes from the imported file."""
    if kv is None:
        return "absent"
    return f"revision {kv.mod_revision}" if kv.mod_revision else "file"


def _lines(kv: KeyValue | None) -> list[bytes]:
    return [] if kv is None else kv.value.split(b"\n")
