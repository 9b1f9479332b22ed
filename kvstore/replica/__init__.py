"""A sans-I/O replica that connects client requests, Paxos and the state machine. Read `replica.py` first.

Its loop calls four parts, each of which imports only those below it:

    requests/     how a request reaches the log and gets its answer
    storage/      what is kept, and for how long
    membership/   who is a member
    leadership/   who leads

They share `config.py`, the `steps.py` that the loop yields, the `messages.py` between replicas, and
`leader_requests.py`, which repeats a message until the leader answers.
"""
