"""The errors for input that cannot be read."""


class FormatError(ValueError):
    """A file is malformed, or a format cannot hold some data. The message says where the problem is."""


class LimitExceeded(FormatError):
    """A file is too large, or too deeply nested."""
