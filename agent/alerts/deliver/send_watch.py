"""Finds out why an Apprise delivery failed, by observing the HTTP responses and the exceptions that Apprise catches."""

import contextlib
import errno
import json
import logging
import os
import smtplib
import socket
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import requests

from agent.alerts.records.send_attempt import BUSY_STATUSES, SendFailure, retry_after_s, without_url

logger = logging.getLogger(__name__)

RESPONSE_BYTES_MAX = 16 * 1024
EXPLAINING_KEYS = ("description", "error", "message", "detail")
"""JSON keys in which notification services return their error message."""
NO_CONNECTION = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EADDRNOTAVAIL)


class SendWatch(logging.Handler):
    """A log handler that captures the errors of an Apprise delivery.

    `on_busy` is called on HTTP 429 and must not return, because Apprise would sleep and retry.
    """

    def __init__(self, url: str, on_busy: Callable[[SendFailure], object]) -> None:
        super().__init__(logging.DEBUG)
        self._url = url
        self._on_busy = on_busy
        self._last: SendFailure | None = None
        self._warning = ""

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        logger = logging.getLogger("apprise")
        plain_send = requests.Session.send
        logger.handlers = [self]
        logger.propagate = False
        logger.setLevel(logging.DEBUG)

        def send(
            session: requests.Session, request: requests.PreparedRequest, **more: Any
        ) -> requests.Response:
            response = plain_send(session, request, **more)
            if response.status_code >= 400:
                self._last = failure_of_response(response, self._url)
                if response.status_code == 429:
                    self._on_busy(self._last)
            return response

        requests.Session.send = send  # type: ignore[method-assign,assignment]
        try:
            yield
        finally:
            requests.Session.send = plain_send  # type: ignore[method-assign]

    def emit(self, record: logging.LogRecord) -> None:
        """Notes the error that Apprise is handling while it logs, and its first warning."""
        error = sys.exception()
        if isinstance(error, OSError):
            self._last = failure_of_error(error, self._url)
        if record.levelno >= logging.WARNING and not self._warning:
            self._warning = without_url(record.getMessage(), self._url).rstrip(".")

    def failure(self, otherwise: str) -> SendFailure:
        return self._last or SendFailure(self._warning or otherwise)


def failure_of_response(response: requests.Response, url: str) -> SendFailure:
    """Converts an HTTP error response into a failure, with the service's error message if that is short."""
    text = next(response.iter_content(RESPONSE_BYTES_MAX), b"").decode("utf-8", "replace").strip()
    try:
        body = json.loads(text)
    except ValueError, RecursionError:
        # Short plain text is an error message; an HTML page isn't.
        body = {"error": text} if "<" not in text and len(text) < 100 else {}
    body = body if isinstance(body, dict) else {}
    why = next((body[key] for key in EXPLAINING_KEYS if isinstance(body.get(key), str)), "")
    pause_s = None
    if response.status_code in BUSY_STATUSES:
        # Telegram nests `retry_after` in `parameters`; Discord has it at the top level.
        inner = body["parameters"] if isinstance(body.get("parameters"), dict) else body
        pause_s = retry_after_s(
            response.headers.get("Retry-After") or str(inner.get("retry_after")), time.time()
        )
    reason = f"answered {response.status_code}" + (f": {without_url(why, url)}" if why else "")
    return SendFailure(reason, response.status_code, pause_s)


def failure_of_error(error: OSError, url: str) -> SendFailure:
    """Returns the failure behind an error of requests, smtplib or a socket."""
    # Libraries wrap the informative error, so search the exception chain from the outside in.
    for cause in _exception_chain(error):
        match cause:
            case smtplib.SMTPAuthenticationError():
                return SendFailure(f"the mail server refused the login ({cause.smtp_code})")
            case smtplib.SMTPResponseException():
                return _failure_of_mail(cause.smtp_code, cause.smtp_error, url)
            case smtplib.SMTPRecipientsRefused() if cause.recipients:
                return _failure_of_mail(*next(iter(cause.recipients.values())), url)
            case ssl.SSLCertVerificationError():
                why = without_url(cause.verify_message, url).rstrip(".")
                return SendFailure(f"its certificate is not trusted: {why}")
            case ssl.SSLError():
                return SendFailure(
                    "no TLS connection: if the service has no TLS on this port, drop the scheme's final s"
                )
            case socket.gaierror():
                return SendFailure("the server name can't be resolved", unreached=True, never_connected=True)
            case requests.ConnectTimeout():
                return SendFailure("no connection in time", unreached=True, never_connected=True)
            case TimeoutError():
                return SendFailure("no response in time", unreached=True)
            case OSError(errno=int(number)) if number > 0:
                return SendFailure(
                    os.strerror(number), unreached=True, never_connected=number in NO_CONNECTION
                )
    if isinstance(error, smtplib.SMTPException):
        return SendFailure(without_url(str(error), url).rstrip("."))
    return SendFailure(f"no valid response ({type(error).__name__})")


def _failure_of_mail(code: int, message: bytes | str, url: str) -> SendFailure:
    text = message.decode("utf-8", "replace") if isinstance(message, bytes) else message
    return SendFailure(f"the mail server answered {code}: {without_url(text, url)}")


def _exception_chain(error: BaseException) -> list[BaseException]:
    chain: list[BaseException] = []
    current: BaseException | None = error
    while current is not None and current not in chain:
        chain.append(current)
        current = current.__cause__ or current.__context__
    return chain
