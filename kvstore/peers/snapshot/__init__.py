"""Snapshots of the state, for lagging peers and for backups.

`stream` defines the format, `send` streams it from a running node and `install` receives it. The last two reach disks,
threads and the network only through their arguments, so the simulator runs them too. `files` is the real disk.
"""
