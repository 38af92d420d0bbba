"""Base exceptions. The type identifies the source of an error, and whether any state has changed."""


class QuarterdeckError(Exception):
    """Base class of all Quarterdeck errors. The message is a single line for the user."""


class LocalError(QuarterdeckError):
    """Invalid user input, or incorrect use of an API on this host. No state has changed."""


class RemoteError(QuarterdeckError):
    """A peer sent invalid data. No local state has changed."""


class Refused(QuarterdeckError):
    """A rule denied the request. `code` is stable (`unknown_key`, `expired`, …), and `sentence` is the user's message."""

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code
        self.sentence = sentence


class Unreachable(QuarterdeckError):
    """The peer didn't respond. `maybe_arrived` is True if it may still have received the request."""

    def __init__(self, sentence: str, *, maybe_arrived: bool = False) -> None:
        super().__init__(sentence)
        self.maybe_arrived = maybe_arrived


class LinkClosed(Unreachable):
    """A connection from this process to another node has closed. Peers receive this error as a plain Unreachable."""
