"""The running node. Read `server.py` first: it starts and stops a node, and `process.py` is the process around it.

- `config`: the settings, from flags, the environment and a file.
- `startup`: the steps of `Server.start`.
- `node`: the loop that then performs the I/O for Paxos and the state machine.
- `background`: the tasks that run beside that loop.
- `monitoring`: metrics and logs.
- `embedding`: what a node does only for `kvstore.open`.
"""
