"""Snapshots of the state, for lagging peers and for backups.

`stream` defines the format, `send` streams a snapshot from a running node, and `install` receives it. `send` and
`install` reach disks, threads and the network only through their arguments, so the simulator can run them too. `files`
implements the file operations of `install` on a real disk.
"""
