"""The running node: start-up, the event loop, metrics and shutdown.

Read `server.py` first. It lists the steps that start a node, and each step has a module of its own. `node.py` is the
loop that then performs the I/O for Paxos and the state machine. `process.py` handles signals and fatal errors.
"""
