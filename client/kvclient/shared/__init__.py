"""The parts of the client that `kv-admin`, embedded stores and the pytest fixtures use too. Nothing here is public.

A node imports none of this. What the client shares with a node is in the package `kvcommon`.
"""
