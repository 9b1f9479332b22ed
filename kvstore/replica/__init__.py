"""A sans-I/O replica that connects client requests, Paxos and the state machine. Read `replica.py` first."""
