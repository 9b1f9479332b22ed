"""A sans-I/O replica that connects client requests, Paxos and the state machine. Read `replica.py` first.

The replica's loop calls four subpackages. Each imports only the subpackages that are listed below it:

    requests/     how a request reaches the log and gets its answer
    storage/      what is kept, and for how long
    membership/   who is a member
    leadership/   who leads

The subpackages share the settings (`config.py`), the steps that the loop yields (`steps.py`), the messages between
replicas (`messages.py`) and the code that retries requests to the leader (`leader_requests.py`). If the state is found
to be corrupt, `quarantine.py` replaces the parts that use the state.
"""
