"""Who leads. Paxos elects any voter, and these modules move leadership on to the fittest.

- `member_state.py` carries what each member says about itself in the heartbeats.
- `health.py` finds this node's impairments, and says what follows from each.
- `handover.py` has the leader give way to a fitter voter.
"""
