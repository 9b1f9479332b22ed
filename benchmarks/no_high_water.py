"""A `kv-server` that never updates its high-water file, to measure the file's cost. Unsafe for any other use.

After every write to its Paxos log, a node records in that file where the log ends, so that it can detect the loss of
its latest records.
"""

from kvstore.acceptor_log.high_water import HighWaterFile, HighWaterMark
from kvstore.cli.server import main


def _skip_write(file: HighWaterFile, mark: HighWaterMark) -> None:
    # Pretend that `mark.sequence`, the number of the log's last record, was synced to the file. A node keeps all
    # records after `durable_sequence`, so its log would otherwise never be truncated.
    file.durable_sequence = mark.sequence


if __name__ == "__main__":
    HighWaterFile.write = _skip_write  # type: ignore[assignment]
    main()
