"""What every layer needs from the process and the operating system: system calls, subprocesses, timers, failpoints."""
