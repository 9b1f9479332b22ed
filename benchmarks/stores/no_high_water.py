"""``kv-server`` that keeps no high-water file up to date: to see what the file costs. Never to be used otherwise."""

from kvstore.cli.server import main
from kvstore.storage.high_water import HighWaterFile, HighWaterMark


def forget(file: HighWaterFile, mark: HighWaterMark) -> None:
    """In place of a write and its share of a sync."""
    file.durable_sequence = mark.sequence  # so that the log is cut all the same


if __name__ == "__main__":
    HighWaterFile.write = forget  # type: ignore[assignment]
    main()
