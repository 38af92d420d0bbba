"""Sends a notification to one receiver: by HTTP, through Apprise, or to a program.

This process sends `json://` itself. Apprise takes much memory, so it runs in a process of its own, which
ends after sending.
"""

import asyncio
import base64
import logging
import os
import socket
import string
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import quote, unquote, urlsplit

import msgspec

from agent.alerts.deliver.sessions import STORE_PREFIX, Sessions
from agent.alerts.records.send_attempt import (
    BUSY_STATUSES,
    REASON_CHARS_MAX,
    TEST_ID,
    SendFailure,
    SendRequest,
    retry_after_s,
    without_url,
)
from agent.alerts.route.receivers import Receiver, ReceiverProblem, Receivers
from agent.programs.supervisor.exec_errors import start_error
from agent.protocol.lists.alerts import CRITICAL
from agent.secrets.contact_url import is_plain_json, url_problem
from agent.system.network.http_client import BadResponse, HttpExchange, InvalidRequest, NoResponse
from agent.system.processes.program import Program
from agent.system.processes.run_program import START_ERRORS, run_to_end, status_of
from agent.text.masking import Source, mask
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)


CONNECT_S = 10.0
RESPONSE_TIMEOUT_S = 60.0
"""Timeout for a receiver's response. Long, because retrying a slow receiver early would notify it twice."""
PROGRAM_S = 60.0
PING_S = 12.0
READ_BYTES = 4096
APPRISE_TYPES = {"firing": "failure", "over": "success", "test": "info"}
"""Apprise's names for the kinds of notifications."""
type Connected = Callable[[], Awaitable[object]]
"""Runs when the receiver has taken a connection, before anything is sent; for a program, before its start. May raise
ReceiverProblem."""
_sessions = Sessions()


class Notification(msgspec.Struct, frozen=True):
    """Holds a notification: title and text for people, `fields` for programs."""

    title: str
    text: str
    type: str
    fields: Mapping[str, Any]
    is_unrecovered: bool = False
    """True if an alert resolved without a recovery. Incidents are closed, but people see no success icon."""
    severity: str = CRITICAL
    """The severity of the first alert. Only incident services get it, and their messages have one alert each."""


def contact_test(name: str, node: str, mesh: str) -> Notification:
    """Returns the test notification for a contact."""
    text = f"This is a test of the contact {name} of mesh {mesh}, sent by {node}. Nothing is wrong."
    return Notification(f"test from Quarterdeck on {node}"[:80], text, APPRISE_TYPES["test"], {"id": TEST_ID})


def as_receiver_problem(error: Exception) -> ReceiverProblem:
    """Converts any exception from sending into a delivery failure, and logs the stack trace of an unexpected error."""
    if isinstance(error, ReceiverProblem):
        return error
    # Only the type and the stack are kept, because the exception's message may quote a contact's URL.
    problem = ReceiverProblem(type(error).__name__).with_traceback(error.__traceback__)
    logger.exception("sending a notification failed unexpectedly", exc_info=problem)
    return problem


async def send(
    contacts: Receivers, receiver: Receiver, notification: Notification, connected: Connected | None = None
) -> None:
    """Makes one delivery attempt, and records the result for `qd contacts`. Raises only ReceiverProblem."""
    try:
        await notify(receiver, notification, connected)
    except Exception as error:
        # A bug with one receiver must not make the other receivers get the message repeatedly.
        problem = as_receiver_problem(error)
        contacts.record(receiver, problem)
        raise problem from None
    contacts.record(receiver, None)


async def ping(contacts: Receivers, name: str) -> None:
    """Requests the URL of a contact that was added with `--ping`.

    Raises ReceiverProblem if the request fails.
    """
    for receiver in contacts.receivers_of(name):
        await send(contacts, receiver, Notification("", "", "", {}))


async def notify(receiver: Receiver, notification: Notification, connected: Connected | None = None) -> None:
    """Returns once the receiver has the notification. Raises ReceiverProblem with the reason if it fails."""
    if receiver.problem:
        raise ReceiverProblem(receiver.problem)
    if receiver.program:
        if connected is not None:
            await connected()
        await _run(receiver.program, notification)
    elif receiver.is_ping:
        await _by_apprise(SendRequest(receiver.url, action="ping"), PING_S)
    elif is_plain_json(receiver.url):
        await _post(receiver.url, notification, connected)
    else:
        kind = "info" if notification.is_unrecovered and not receiver.is_for_programs else notification.type
        request = SendRequest(
            receiver.url,
            notification.title,
            notification.text,
            kind,
            notification.fields["id"],
            done=receiver.done,
            severity=notification.severity,
            host=notification.fields.get("node") or "",
            is_confined=receiver.is_confined,
        )
        if connected is not None:
            await _by_apprise(msgspec.structs.replace(request, action="connect"))
            await connected()
        await _send_in_session(request)


async def _send_in_session(request: SendRequest) -> None:
    """Sends through Apprise, reusing the URL's saved login session. Logs in again if that session has ended."""
    store = _sessions.take(request.url)
    try:
        await _by_apprise(msgspec.structs.replace(request, store=store))
    except ReceiverProblem as error:
        is_logged_out = bool(store) and error.status == HTTPStatus.UNAUTHORIZED and not error.failure.done
        if not is_logged_out:
            raise
        logger.debug("a service has ended its session; logging in again")
        await _by_apprise(msgspec.structs.replace(request, store=""))


async def check_url(receiver: Receiver) -> None:
    """Raises ReceiverProblem if Apprise can't use the receiver's URL on this host. Sends nothing."""
    if not receiver.is_ping and not is_plain_json(receiver.url):
        await _by_apprise(SendRequest(receiver.url, action="check", is_confined=receiver.is_confined))


def _build_post(exchange: HttpExchange, url: str, notification: Notification) -> tuple[str, int, bytes]:
    """Returns the host, port and HTTP request for posting a notification to a `json://` URL."""
    try:
        parts = urlsplit(url)
        host = parts.hostname or ""
        port = parts.port or 80
    except ValueError:
        # urlsplit's own message may quote a password.
        raise ReceiverProblem(url_problem(url)) from None
    body = msgspec.json.encode(
        {
            "version": "1.0",
            "title": notification.title,
            "message": notification.text,
            "attachments": [],
            "type": notification.type,
        }
    )
    named = f"[{host}]" if ":" in host else host
    authority = f"{named}:{port}" if parts.port else named
    headers = [
        ("Host", authority.encode()),
        ("User-Agent", b"Quarterdeck"),
        ("Accept", b"*/*"),
        ("Content-Type", b"application/json"),
        ("Content-Length", b"%d" % len(body)),
        ("Connection", b"close"),
    ]
    if parts.username is not None:
        login = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        headers.append(("Authorization", b"Basic " + base64.b64encode(login.encode())))
    # Escapes only what HTTP forbids in a path: spaces and non-ASCII characters.
    target = quote(parts.path or "/", safe=string.punctuation)
    try:
        return host, port, exchange.encode_request("POST", target, headers, body)
    except InvalidRequest:
        raise ReceiverProblem("its URL is invalid; write it as json://HOST:PORT/PATH") from None


async def _post(url: str, notification: Notification, connected: Connected | None) -> None:
    exchange = HttpExchange(lambda: reader.read(READ_BYTES))
    host, port, request = _build_post(exchange, url, notification)
    writer = None
    try:
        async with asyncio.timeout(CONNECT_S):
            reader, writer = await asyncio.open_connection(host, port)
        if connected is not None:
            await connected()
        writer.write(request)
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            # A success needs no headers: rejecting malformed ones would repeat a notification that was delivered.
            status = await exchange.read_status()
            pause_s = await _retry_after_s(exchange) if status in BUSY_STATUSES else None
    except (OSError, ValueError) as error:
        reason = _reason(error, url, connected=writer is not None)
        failure = SendFailure(reason, unreached=isinstance(error, OSError), never_connected=writer is None)
        raise ReceiverProblem(failure) from None
    finally:
        if writer is not None:
            writer.close()
            with log_and_ignore(logger, "closing the connection to a receiver", OSError, TimeoutError):
                async with asyncio.timeout(1.0):
                    await writer.wait_closed()
    if not 200 <= status < 300:
        raise ReceiverProblem(SendFailure(f"answered {status}", status, pause_s))


def _reason(error: OSError | ValueError, url: str, *, connected: bool) -> str:
    if isinstance(error, TimeoutError):
        return "no response in time" if connected else "no connection in time"
    if isinstance(error, NoResponse):
        return "closed the connection without a response"
    if isinstance(error, BadResponse):
        return "did not send an HTTP response"
    if isinstance(error, socket.gaierror):
        return "the server name can't be resolved"
    if isinstance(error, OSError) and (error.errno or 0) > 0:
        return os.strerror(error.errno or 0)
    return str(error) if connected else without_url(str(error), url) or type(error).__name__


async def _retry_after_s(exchange: HttpExchange) -> float | None:
    """Reads the response headers, and returns the delay in `Retry-After`, if any."""
    with log_and_ignore(logger, "reading a receiver's headers", BadResponse):
        await exchange.read_headers()
    return retry_after_s(exchange.header("retry-after").decode("latin-1"), time.time())


async def _run(program: tuple[str, ...], notification: Notification) -> None:
    line = msgspec.json.encode(notification.fields) + b"\n"
    status, lines = await _process(program, line, PROGRAM_S)
    if status != 0:
        error = mask(Source.ALERT_PROGRAM, lines[-1] if lines else "", max_chars=REASON_CHARS_MAX)
        raise ReceiverProblem(f"{program[0]} exited with {status}" + (f": {error}" if error else ""))


async def _by_apprise(request: SendRequest, timeout_s: float = RESPONSE_TIMEOUT_S) -> None:
    argv = (sys.executable, "-P", "-m", "agent.alerts.apprising")
    try:
        status, lines = await _process(argv, msgspec.json.encode(request), timeout_s)
    except ReceiverProblem as error:
        if isinstance(error.__cause__, TimeoutError):
            raise ReceiverProblem(SendFailure("no response in time", unreached=True)) from None
        raise
    output = ""
    for line in lines:
        if line.startswith(STORE_PREFIX):
            _sessions.put(request.url, line.removeprefix(STORE_PREFIX))
        else:
            output = line
    if status == 0:
        return
    try:
        failure = msgspec.json.decode(output, type=SendFailure)
    except msgspec.MsgspecError:
        failure = SendFailure(f"the sending process exited with {status}: {without_url(output, request.url)}")
    raise ReceiverProblem(failure)


async def _process(argv: tuple[str, ...], given: bytes, timeout_s: float) -> tuple[int, list[str]]:
    """Runs a program with `given` on stdin, and returns its exit status and the lines of its stderr.

    Raises ReceiverProblem if the program can't start or takes too long.
    """
    program = Program(argv)
    try:
        end, errors = await run_to_end(program, timeout_s, stdin_data=given, errors_only=True)
    except TimeoutError as error:
        raise ReceiverProblem(f"{argv[0]}: took longer than {timeout_s:.0f} s") from error
    except START_ERRORS as error:
        raise ReceiverProblem(await start_error(program, error)) from error
    return status_of(end), [line.strip() for line in errors.splitlines() if line.strip()]
