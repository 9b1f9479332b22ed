"""The command line for a single trial, whose figures are printed and not saved."""

import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from benchmarks import BenchmarkError
from benchmarks.clusters import EtcdCluster, KvStoreCluster
from benchmarks.fleet.trial import FAULTS, HISTORY, Trial, run_trial
from benchmarks.harness import Harness, SharedClusters
from benchmarks.settings import FULL
from kvstore.testing.devcluster.base import ClusterError

_STORES = {store.name: store for store in (KvStoreCluster, EtcdCluster)}


@click.command(context_settings={"show_default": True})
@click.argument("services", type=click.IntRange(min=1))
@click.option("--store", type=click.Choice(list(_STORES)), default="kvstore")
@click.option("--baseline", metavar="PATH", default="", help="Run this kv-server in place of this build's.")
@click.option("--ttl", "ttl_s", type=click.IntRange(min=2), default=10, help="Of each lease, in seconds.")
@click.option("--secure", "is_secure", is_flag=True, help="Use TLS and passwords.")
@click.option("--hosts", type=click.IntRange(min=0), default=0, help="Connect from this many addresses; 0: one each.")
@click.option("--history", type=click.IntRange(min=0), default=HISTORY, help="Changes to other keys before each fault.")
@click.option("--fault", "faults", type=click.Choice(list(FAULTS)), multiple=True, help="Cause it. Repeatable.")
@click.option("--learners", type=click.IntRange(0, 6), default=0, help="Add learners, which serve clients too.")
@click.option("--proxies", type=click.IntRange(min=0), default=0, help="Connect through this many of etcd's proxies.")
def main(*, store: str, baseline: str, **options: Any) -> None:
    """Run SERVICES services, each with a lease and a watch, on three nodes of one store."""
    trial = Trial(**options)
    if trial.is_secure and (trial.proxies or trial.learners):
        raise click.UsageError("--proxies and --learners work only without --secure")
    if trial.learners and store == "etcd":
        raise click.UsageError("etcd's learners serve neither leases nor watches; omit --learners")
    settings = replace(FULL, baseline=baseline)
    with (
        tempfile.TemporaryDirectory(prefix="kv-bench-") as scratch,
        SharedClusters() as shared,
        Harness(settings, Path(scratch), shared, show_progress=click.echo, is_baseline=bool(baseline)) as harness,
    ):
        try:
            run_trial(harness, _STORES[store], trial)
        except (BenchmarkError, ClusterError) as error:
            raise click.ClickException(str(error)) from error


if __name__ == "__main__":
    main()
