"""What the node and the client both need to read users' files and to word messages.

This is a package of its own because a node does not import `kvclient`. It uses only the standard library, and is not a
public interface.
"""
