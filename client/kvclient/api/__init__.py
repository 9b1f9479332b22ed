"""The services of the server, other than reads and writes: leases, watches, history, members, users, maintenance."""
