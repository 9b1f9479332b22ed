"""A scheduler with a clock that advances only when a test says that work took time."""

from kvstore.callers import Account, Scheduler


class Node:
    def __init__(self, *, memory_max: int = 700 << 20, **options) -> None:
        self.now = 0.0
        self.is_applying = False
        self.scheduler = Scheduler(
            clock=lambda: self.now, is_applying=lambda: self.is_applying, memory_max=memory_max, **options
        )
        self.cut_off: dict[Account, str] = {}

    def connect(self, user: str | None = None, *, host: str = "host", port: str = "client port") -> Account:
        """Open a connection, which stays anonymous if `user` is None."""
        account = self.scheduler.open(
            self.scheduler.pool(port), host, lambda reason: self.cut_off.setdefault(account, reason)
        )
        if user is not None:
            account.log_in(user)
        return account

    def usage(self, name: str):
        return next(caller for caller in self.scheduler.callers() if caller.name == name)
