"""The running node.

The module `process` handles signals and fatal errors. `server` starts and stops storage, peer connections and the
client API. `node` is the loop that performs the I/O for Paxos and the state machine.
"""
