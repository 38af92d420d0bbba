"""The error that ends a probe."""

from __future__ import annotations

import errno
import os

from agent.core.ops.probe_result import Result
from discovery.errors import QuarterdeckError

NO_ROUTE = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENETDOWN, errno.EHOSTDOWN, errno.EADDRNOTAVAIL)
FORBIDDEN = (errno.EACCES, errno.EPERM, errno.EAFNOSUPPORT, errno.EINVAL)
"""Errors of a connection that this host doesn't allow, or for which it lacks IPv6 or the name of an interface."""
EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class ProbeFailed(QuarterdeckError):
    """Raised by the step of a probe that fails."""

    def __init__(self, result: Result, detail: str) -> None:
        super().__init__(detail)
        self.result: Result = result
        self.detail = detail


class Untrusted(ProbeFailed):
    """Raised for a certificate that is signed by no authority which this host trusts, and for TLS that is too old."""


def socket_failure(why: OSError) -> ProbeFailed:
    """Returns the failure that an error of a socket stands for."""
    words = os.strerror(why.errno) if why.errno else str(why)
    if isinstance(why, ConnectionRefusedError):
        return ProbeFailed("refused", "connection refused")
    if isinstance(why, TimeoutError):
        return ProbeFailed("timeout", "no response")
    if why.errno in EXHAUSTED:
        return ProbeFailed("unable", f"this host can't open a socket: {words}")
    return ProbeFailed("unreachable" if why.errno in NO_ROUTE + FORBIDDEN else "refused", words)
