"""Storage maintenance: when a replica writes to disk, which data it discards, and how it enforces quotas.

- `maintainer.py` is what the replica's loop calls. It also proposes compactions and session expiries. Start here.
- `disk_scheduler.py` schedules this node's commits and checkpoints, and deletes compacted rows.
- `compaction.py` chooses which old revisions of the keys to discard.
- `log_truncation.py` chooses which slots of the log to discard.
- `log_queue.py` holds the log's reads and writes while the log is being synced.
- `quota.py` refuses writes that exceed a quota.
- `disk_alarm.py` refuses writes while the disks are full.
- `corruption.py` compares the replicas' states.
"""
