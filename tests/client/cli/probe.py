"""A command that prints the number of each signal that it gets, and answers each line of its input with a line.

`default N` stops handling a signal, `raise N` sends it to itself, and `exit N` exits. `child` ends its child process,
which prints the signals that have reached it.
"""

import os
import resource
import select
import signal

_NAMES = ("HUP", "INT", "QUIT", "ABRT", "USR1", "USR2", "PIPE", "ALRM", "TERM", "WINCH", "RTMIN")
SIGNALS = [int(getattr(signal, f"SIG{name}")) for name in _NAMES]
MARKER = int(signal.SIGRTMAX)


def say(value: object) -> None:
    os.write(1, f"{value}\n".encode())


def start_child() -> int:
    """Return a descriptor whose closing ends the child."""
    reader, writer = os.pipe()
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    if not os.fork():
        os.close(writer)
        os.read(reader, 1)
        say(sorted(map(int, signal.sigpending())))
        os._exit(0)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
    return writer


def obey(line: bytes, child: int) -> None:
    match line.split():
        case [b"child"]:
            os.close(child)
            os.wait()
        case [b"default", number]:
            signal.signal(int(number), signal.SIG_DFL)
            say("ok")
        case [b"raise", number]:
            say("ok")
            signal.raise_signal(int(number))
        case [b"exit", code]:
            say("ok")
            os._exit(int(code))


def main() -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    child = start_child()
    received, sender = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(sender)
    previous = {number: signal.signal(number, lambda *_: None) for number in (*SIGNALS, MARKER)}
    say(f"{[number for number, handler in previous.items() if handler == signal.SIG_IGN]} were ignored")
    while True:
        if received in select.select([0, received], [], [])[0]:
            say(os.read(received, 1)[0])
        else:
            for line in (os.read(0, 4096) or b"exit 1").splitlines():
                obey(line, child)


if __name__ == "__main__":
    main()
