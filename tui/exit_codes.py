"""Turns errors into one line on stderr and an exit status."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
lazy import difflib

from discovery.errors import LocalError, QuarterdeckError, Refused, Unreachable
from discovery.wording import with_advice
lazy from agent.protocol.ops.message import NOT_AUTHORISED_CODES
lazy from discovery.text import clean, error_text

OK, FAILED, USAGE, UNREACHABLE, NOT_AUTHORISED, TIMED_OUT, STALE = range(7)
MEANINGS = {
    OK: "all done or accepted",
    FAILED: "refused or failed",
    USAGE: "usage error, or an unknown or ambiguous name",
    UNREACHABLE: "not reachable, or the outcome is unknown",
    NOT_AUTHORISED: "not authorised",
    TIMED_OUT: "timed out",
    STALE: "the installed version differs from the running one",
}

LOGIN_CODES = frozenset({"login", "no_key"})
NAME_CODES = frozenset({"unknown", "ambiguous", "unknown_mesh"})
GONE_CODES = frozenset({"gone"})

DEFAULT_ADVICE = {
    FAILED: "see `qd doctor`",
    USAGE: "see `qd --help`",
    UNREACHABLE: "see `qd nodes` and `qd doctor`",
    NOT_AUTHORISED: "ask an admin of the mesh to grant your key the required role "
    "(`qd operators grant KEY.pub --role ROLE`), or select another key with --operator-key",
    TIMED_OUT: "check with `qd nodes`, or allow more time with --timeout",
    STALE: "`qd update` restarts the agent with the installed version",
}
"""The default advice for each exit status, for errors that include none."""

KEY_HINTS = {
    "revoked": "a revoked key can't be granted again: ask an admin to grant another one",
    "key_expired": "ask an admin to grant it again with a later expiry-time, or select another key with --operator-key",
    "from_address": "use it from an address that its from= allows, or select another key with --operator-key",
    "principal": "get a certificate that is issued for one of these names",
    "certificate": "get a new certificate",
    "role": "ask an admin to grant your key that role, or select another key with --operator-key",
    "not_touched": "touch the key when it blinks",
    "not_verified": "use a key that asks for its PIN or a fingerprint",
}
"""Advice for a rejected operator key, by refusal code."""
SIMILARITY_MIN = 0.6
"""Minimum difflib ratio for a spelling suggestion. `lgos` suggests `logs`, but `frobnicate` suggests nothing."""


class Fail(QuarterdeckError):
    """A command error with an explicit exit status. The text has the form `subject: cause` or `subject: cause; fix`."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


@contextmanager
def as_usage_error(subject: str, expected: type[Exception] = ValueError) -> Iterator[None]:
    """Converts an `expected` exception in the block to a usage error with the text `subject: cause`."""
    try:
        yield
    except expected as error:
        raise Fail(USAGE, f"{subject}: {error}") from error


def refusal_status(code: str) -> int:
    if code in NOT_AUTHORISED_CODES | LOGIN_CODES:
        return NOT_AUTHORISED
    if code in NAME_CODES:
        return USAGE
    return UNREACHABLE if code in GONE_CODES else FAILED


def status_of(error: QuarterdeckError) -> int:
    if isinstance(error, Fail):
        return error.status
    if isinstance(error, Refused):
        return refusal_status(error.code)
    if isinstance(error, Unreachable):
        return UNREACHABLE
    if isinstance(error, LocalError):
        return USAGE
    return FAILED


def text_of(error: Exception) -> str:
    """Returns an error's message. If the operator's key was refused, appends advice on how to fix that."""
    hint = KEY_HINTS.get(error.code) if isinstance(error, Refused) else None
    return with_advice(str(error), hint) if hint else str(error)


def error_line(text: str, status: int, command: str | None, code: str | None = None) -> str:
    """Formats an error as `qd: <subject>: <cause>; <advice>`, on one line without control characters.

    The advice depends on the refusal `code`, which is printed too, or else on the exit status.
    """
    sentence = " ".join(clean(error_text(text)).split()).rstrip(".") or "failed"
    if ": " not in sentence:
        sentence = f"{command or 'command line'}: {sentence}"
    advice = f"see `qd {command} --help`" if status == USAGE and command else DEFAULT_ADVICE[status]
    return f"qd: {with_advice(sentence, KEY_HINTS.get(code or '', advice), code)}"


def closest_match(word: str, candidates: Iterable[str]) -> str | None:
    """Returns the candidate that is most similar to a mistyped word, or None if none is similar."""
    matches = difflib.get_close_matches(word.lower(), sorted(candidates), n=1, cutoff=SIMILARITY_MIN)
    return matches[0] if matches else None
