"""What the client builds from keys, leases and watches: locks, elections, groups, mirrors and updates."""
