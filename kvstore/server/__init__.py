"""The running node.

Read `server` first: it has the steps from the start of a node to its first put, each with a module of its own. `node`
is the loop that then performs the I/O for Paxos and the state machine. `process` handles signals and fatal errors.
"""
