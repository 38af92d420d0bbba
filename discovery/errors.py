"""Base errors. Each type tells who caused the error, and whether anything changed."""

from __future__ import annotations


class QuarterdeckError(Exception):
    """Base of all errors of this project; the text is one line for people."""


class LocalError(QuarterdeckError):
    """Invalid use of our own code, or unusable input from a person. Nothing changed."""


class RemoteError(QuarterdeckError):
    """Invalid data from the other side. Nothing changed here."""


class Refused(QuarterdeckError):
    """A rule refused the request. `code` is stable (`unknown_key`, `expired`, …); the text is the sentence for people."""

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code
        self.sentence = sentence


class Unreachable(QuarterdeckError):
    """No answer came. `maybe_arrived` is True if the message may have been received all the same."""

    def __init__(self, sentence: str, *, maybe_arrived: bool = False) -> None:
        super().__init__(sentence)
        self.maybe_arrived = maybe_arrived


class LinkClosed(Unreachable):
    """This process's own link has closed. Sent over another link, it arrives as a plain Unreachable."""
