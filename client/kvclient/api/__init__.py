"""The client side of the services beyond reads and writes: leases, watches, history, members, users, maintenance."""
