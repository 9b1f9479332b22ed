"""The choice of a leader. Paxos can elect any voter, and these modules then move leadership to the fittest voter.

- `member_state.py` encodes the health and priority that each member reports with its heartbeats.
- `health.py` finds this node's impairments, and decides whether the node may still lead and serve.
- `handover.py` makes the leader hand over to a voter that is healthier or has a higher priority.
"""
