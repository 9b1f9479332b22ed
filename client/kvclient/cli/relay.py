"""A process that finds out whether a signal was sent to `kv-client` alone, or to its whole job. Linux only.

Ctrl-C, `kill %1` and systemd signal the command too, and many programs take a second signal as an order to skip their
cleanup. The system does not tell a process who else got a signal. So this script runs in the same process group, with
all signals blocked: a signal that is pending here was sent to the whole job.

It reads each signal of `kv-client` as one byte, and writes that byte and the answer to `kvclient.cli.supervisor`.
"""

import os
import signal
import time

_SPREAD_S = 0.02  # systemd signals the processes of a service one by one


def _main() -> None:
    while numbers := os.read(0, 4096):
        if not signal.sigpending().issuperset(numbers):
            time.sleep(_SPREAD_S)
        for_job = signal.sigpending()
        for number in numbers:
            signal.sigtimedwait([number], 0)  # consumes the signal, if it is pending
            os.write(1, bytes([number, number in for_job]))


if __name__ == "__main__":
    _main()
