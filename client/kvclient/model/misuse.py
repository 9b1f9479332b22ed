"""Keeps an object that has not acted yet from passing for one that has."""

import warnings


def require_in_effect(what: str, *, is_in_effect: bool, advice: str) -> bool:
    """Give the truth value of anything that can be used with `with`: True, or TypeError.

    True would be wrong for `if client.lock(name):`. False would make `lease or None` drop a lost lease silently.
    """
    if not is_in_effect:
        raise TypeError(f"this {what} has not started, or has ended, so it has no truth value; {advice}")
    return True


class Reminder:
    """Warns if it is dropped before it is dismissed, as a coroutine does that was never awaited."""

    __slots__ = ("_message",)

    def __init__(self, message: str) -> None:
        self._message = message

    def dismiss(self) -> None:
        """Note that the owner has been used."""
        self._message = ""

    def __del__(self) -> None:
        if self._message:
            warnings.warn(self._message, RuntimeWarning, stacklevel=2)
