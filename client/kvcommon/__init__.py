"""What the server and the client both need to handle users' files, to name the keys of locks and to word messages.

This is a package of its own because a node does not import `kvclient`. It imports neither side, and is not a public
interface.
"""
