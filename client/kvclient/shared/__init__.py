"""The parts of the client that `kv-client`, `kv-admin`, embedded stores and the pytest fixtures use too.

Nothing here is public, and a node imports none of it. What the client shares with a node is in the package
`kvcommon`.
"""
