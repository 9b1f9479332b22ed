"""A process that finds out whether a signal was sent to `kv-client` alone, or to its whole process group. Linux only.

Ctrl-C, `kill %1` and systemd signal the command too, and many programs take a second signal as an order to skip their
cleanup. The system does not tell a process who else got a signal. So this script runs in the same process group, with
all signals blocked: a signal that is pending here was sent to the whole group.

`kvclient.cli.processes.runner` writes the number of each signal that it gets to this script's stdin, as one byte. The
script adds a byte with the answer, and writes both to stdout, where `kvclient.cli.processes.supervisor` reads a
`SIGNAL` message.
"""

import os
import signal
import time

_SPREAD_S = (
    0.02  # how long to wait for a signal to arrive here too; systemd signals the processes of a service one by one
)


def _main() -> None:
    while numbers := os.read(0, 4096):
        if not signal.sigpending().issuperset(numbers):
            time.sleep(_SPREAD_S)
        group_signals = signal.sigpending()
        for number in numbers:
            signal.sigtimedwait([number], 0)  # consumes the signal, if it is pending
            os.write(1, bytes([number, number in group_signals]))


if __name__ == "__main__":
    _main()
