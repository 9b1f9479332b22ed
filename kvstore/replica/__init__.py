"""A sans-I/O replica that connects client requests, the Paxos core and the state machine. Start at `replica`."""
