"""Catches the use of a lock, lease, watch or transaction that was created but never started."""

import warnings


def require_in_effect(what: str, *, is_in_effect: bool, advice: str) -> bool:
    """Implement `__bool__` for a resource such as a lock: return True if it is in effect, or raise TypeError.

    A resource is *in effect* if it has been started or acquired, and has not ended. `what` is the word for the resource
    in the error message, and `advice` tells the user what to write instead.

    Neither truth value is safe for a resource that is not in effect. If it were True, the body of
    `if client.lock(name):` would run without the lock. If it were False, then after the loss of a lease,
    `put(key, value, lease=lease or None)` would write a key that never expires.
    """
    if not is_in_effect:
        raise TypeError(f"this {what} has not started, or has ended, so it has no truth value; {advice}")
    return True


class Reminder:
    """Warns if it is garbage collected before `dismiss` is called, like a coroutine that was never awaited."""

    __slots__ = ("_message",)

    def __init__(self, message: str) -> None:
        self._message = message

    def dismiss(self) -> None:
        """Cancel the warning, because the object that holds this reminder has been used."""
        self._message = ""

    def __del__(self) -> None:
        if self._message:
            warnings.warn(self._message, RuntimeWarning, stacklevel=2)
