"""The error that ends a probe."""

import errno
import os

from agent.protocol.ops.probe_result import Result
from discovery.errors import QuarterdeckError

NO_ROUTE = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENETDOWN, errno.EHOSTDOWN, errno.EADDRNOTAVAIL)
FORBIDDEN = (errno.EACCES, errno.EPERM, errno.EAFNOSUPPORT, errno.EINVAL)
"""Socket errors with a local cause: the connection is prohibited, IPv6 is off, or the address needs an interface."""
EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class ProbeFailed(QuarterdeckError):
    """Raised by the step of a probe that fails."""

    def __init__(self, result: Result, detail: str) -> None:
        super().__init__(detail)
        self.result: Result = result
        self.detail = detail


class Untrusted(ProbeFailed):
    """Raised if this host doesn't trust a certificate's issuer, or if the server's TLS is too old."""


def socket_failure(error: OSError) -> ProbeFailed:
    """Converts a socket error to the corresponding ProbeFailed."""
    message = os.strerror(error.errno) if error.errno else str(error)
    if isinstance(error, ConnectionRefusedError):
        return ProbeFailed("refused", "connection refused")
    if isinstance(error, TimeoutError):
        return ProbeFailed("timeout", "no response")
    if error.errno in EXHAUSTED:
        return ProbeFailed("unable", f"this host can't open a socket: {message}")
    return ProbeFailed("unreachable" if error.errno in NO_ROUTE + FORBIDDEN else "refused", message)
