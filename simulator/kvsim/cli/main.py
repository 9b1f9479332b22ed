"""Entry point of `kv-sim`, the command line of the deterministic simulator."""

import logging

import click

from kvsim.cli.check import check
from kvsim.cli.connectivity import connectivity
from kvsim.cli.run import run
from kvstore.system.output import print_any_text
from kvstore.system.sqlite import describe_unsuitable_sqlite

# Silence the nodes' warnings, which are expected under injected faults. This is done on import so that it also applies
# to the worker processes, which import this module too.
logging.getLogger("kvstore").addHandler(logging.NullHandler())


class _DefaultRunGroup(click.Group):
    """A group that invokes `run` when no subcommand is given."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        group_options = {option for parameter in self.get_params(ctx) for option in parameter.opts}
        starts_with_run_option = bool(args) and args[0].startswith("-") and args[0] not in group_options
        if not args or starts_with_run_option:
            args = ["run", *args]
        return super().parse_args(ctx, args)


@click.group(
    cls=_DefaultRunGroup,
    commands=[run, check, connectivity],
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="""\b
Examples:
  kv-sim                                    # trace ten writes on three nodes
  kv-sim --scenario gap --diagram gap.svg   # draw a tutorial scenario
  kv-sim check --seeds 1000                 # search for invariant violations
  kv-sim connectivity                       # check every partial partition""",
)
@click.version_option(package_name="paxos-kvstore", prog_name="kv-sim")
def cli() -> None:
    """Run the store's replicas on a simulated clock, network and disk.

    The default subcommand is `run`. The exit status is 0 on success, 1 if a check fails and 2 for a usage error.
    """
    if problem := describe_unsuitable_sqlite():
        raise click.UsageError(problem)


def main() -> None:
    """Run `kv-sim`."""
    print_any_text()
    cli(prog_name="kv-sim")


if __name__ == "__main__":
    main()
