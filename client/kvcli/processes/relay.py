"""A process that finds out whether a signal was sent to `kv-client` alone, or to its whole process group. Linux only.

`kv-client` forwards signals to the user's command. But Ctrl-C, `kill %1` and systemd signal the command directly too.
Forwarding such a signal would deliver it twice, and many programs skip their cleanup on a second signal.

The operating system does not tell a process who else got a signal. So this script runs in the same process group as
`kv-client`, with all signals blocked. If a signal is pending here too, it was sent to the whole group.

`kvcli.processes.runner` writes the number of each signal that it gets to this script's stdin, as one byte. The
script adds a second byte, which says whether the group got the signal, and writes both bytes to stdout.
`kvcli.processes.supervisor` receives them as a `SIGNAL` message.
"""

import os
import signal
import time

_SPREAD_S = (
    # How long to wait for a signal that `kv-client` got to arrive at this process too. systemd signals the processes of
    # a service one by one, so the signal may arrive here later.
    0.02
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
