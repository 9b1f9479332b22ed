"""The steps of `Server.start`, in their order.

1. `storage` opens the databases. `client_port` then opens the port that answers probes.
2. `membership` makes the node a member. A new node goes through `founding` or `joining`.
3. `recovery` builds the replica.
4. `running` starts the node loop.
5. `running` also prepares the node to serve clients.
"""
