"""Runs the user's programs for commands such as `lock` and `exec`. Start reading at `runner`.

A program that runs under a lock is stopped when the lease is lost or, by this machine's clock, is about to expire. If
all of the machine's clocks stop, as in a paused virtual machine, the program can outlast the lease.
"""
