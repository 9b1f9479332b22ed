"""Membership changes: adding, promoting, replacing and removing nodes.

- `changes.py` computes the configuration that follows from a change, or refuses it. Start here.
- `reconfiguration.py` takes a change to the leader, which proposes it once that is safe.
"""
