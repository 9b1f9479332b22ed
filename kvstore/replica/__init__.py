"""A sans-I/O replica that connects client requests, Paxos and the state machine. Read `replica.py` first.

Its loop calls four parts, each of which imports only those below it:

    requests/     how a request reaches the log and gets its answer
    storage/      what is kept, and for how long
    membership/   who is a member
    leadership/   who leads

They share the settings (`config.py`), the steps that the loop yields (`steps.py`), the messages between replicas
(`messages.py`) and their retries (`leader_requests.py`). `quarantine.py` takes over from a state that is corrupt.
"""
