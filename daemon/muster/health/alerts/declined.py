"""The error by which a channel asks for a shorter message."""


class Declined(OSError):
    """The receiver has answered, and may refuse only this message, for its size or its content."""
