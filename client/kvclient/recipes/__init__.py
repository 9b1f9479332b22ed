"""What the client builds from keys, leases and watches: locks, elections, groups, queues, mirrors and updates."""
