"""Earlier builds raised the revision of a restored cluster to the Unix time in microseconds.

The backups of such a cluster keep that scale, so that each restore still starts above all earlier ones.
"""


def is_in_microseconds(revision: int, now_ms: int) -> bool:
    """Return whether `revision` is a time between 2001 and now, in microseconds."""
    return 10**15 <= revision < now_ms * 1000


def restored_in_microseconds(revision: int, bootstrap_time_ms: int) -> int:
    """Return the first revision that those builds gave to a cluster which was restored at `revision`."""
    bootstrap_time_us = bootstrap_time_ms * 1000
    return bootstrap_time_us if bootstrap_time_us > revision else revision + 10**9
