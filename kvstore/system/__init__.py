"""Access to the process and the operating system, for all layers: system calls, subprocesses, timers, failpoints."""
