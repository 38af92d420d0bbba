"""Receives heartbeat pings over HTTP, with the URLs and responses of Healthchecks and Uptime Kuma."""

import logging
import re
import time
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import parse_qs

import msgspec

from agent.checks.check_manager import CheckManager
from agent.metrics.http_connection import Connection, Request, Response
from agent.metrics.http_server import Admit, PingHandler
from agent.text.masking import without_first_line
from discovery.bounded_dict import BoundedDict
from discovery.errors import Refused
from discovery.token_bucket import TokenBucket

logger = logging.getLogger(__name__)


OUTPUT_MAX_BYTES = 100_000
WRONG_BURST = 30
WRONG_PER_S = 5.0
"""Rate limit for requests with an unknown token, per client address. Above it, they get 429 instead of 404."""
ADDRESSES_MAX = 4096
METHODS = ("GET", "HEAD", "POST", "PUT")

_FAILURE = re.compile(r"(?i)(?:^|[&?])(?:status=(?:down|fail|error)|success=(?:false|no|0))")


class Ping(NamedTuple):
    """The data of a heartbeat ping that is encoded in its URL."""

    event: str | int
    """`start`, `log`, `success`, `fail`, or an exit status."""
    output: bytes | None = None
    """The job's output, or None if it is in the request body."""


def parse_healthchecks(suffix: str, query: str) -> Ping | None:
    """Parses a Healthchecks ping URL, where `suffix` is the path after the token. Returns None if it is invalid.

    A query that signals a failure in the style of Kuma or Gatus counts as a failure too.
    """
    if not suffix and _FAILURE.search(query):
        return Ping("fail")
    if re.fullmatch(r"[0-9]{1,3}", suffix) and int(suffix) <= 255:
        return Ping(int(suffix))
    return Ping(suffix or "success") if suffix in ("", "start", "fail", "log") else None


def parse_kuma(suffix: str, query: str) -> Ping | None:
    """Parses an Uptime Kuma push URL, where `suffix` is the path after the token. Returns None if it is invalid."""
    if suffix:
        return None
    # Kuma shows its push URL with `?status=up`, and borgmatic appends a second `?status=`. So any status other than
    # `up` is a failure, whatever its position.
    parameters = parse_qs(query.replace("?status=", "&status="))
    message = parameters.get("msg", [""])[-1]
    statuses = set(parameters.get("status", ()))
    if statuses - {"up", "down"}:
        # A job that sends `status=true&msg=OK` would otherwise fail with the reason "OK".
        message = f"{message} (its status is neither up nor down)".lstrip()
    if statuses - {"up"}:
        event = "fail"
    elif message == "start":
        event = "start"
    else:
        event = "success"
    return Ping(event, message.encode())


def _text_response(status: HTTPStatus, problem: str = "") -> Response:
    return Response(status, f"{problem}\n".encode() if problem else b"OK")


def _json_response(status: HTTPStatus, problem: str = "") -> Response:
    body = {"ok": False, "msg": problem} if problem else {"ok": True}
    return Response(status, msgspec.json.encode(body), "application/json")


class _Dialect(NamedTuple):
    """The ping URL and response format of a service that the agent imitates: Healthchecks or Uptime Kuma."""

    prefix: str
    parse: Callable[[str, str], Ping | None]
    respond: Callable[[HTTPStatus, str], Response]


_DIALECTS = (
    _Dialect("/ping/", parse_healthchecks, _text_response),
    _Dialect("/api/push/", parse_kuma, _json_response),
)


class PingUrls:
    """Handles the HTTP requests (pings) with which monitored jobs report to their heartbeat checks.

    A token in the URL identifies the check. Only requests with an unknown token are rate-limited.
    """

    def __init__(self, checks: CheckManager) -> None:
        self._checks = checks
        self._rate_limits = BoundedDict[str, TokenBucket](ADDRESSES_MAX)

    def handlers(self) -> dict[str, PingHandler]:
        return {dialect.prefix: partial(self._respond, dialect) for dialect in _DIALECTS}

    async def _respond(
        self, dialect: _Dialect, connection: Connection, request: Request, admit: Admit
    ) -> Response:
        if request.method not in METHODS:
            return Response(HTTPStatus.METHOD_NOT_ALLOWED, headers=(f"Allow: {', '.join(METHODS)}",))
        response = dialect.respond(*await self._record_ping(dialect, connection, request, admit))
        return response._replace(headers=("Cache-Control: no-store",))

    async def _record_ping(
        self, dialect: _Dialect, connection: Connection, request: Request, admit: Admit
    ) -> tuple[HTTPStatus, str]:
        """Records a ping. Returns (status, reason), where `reason` is empty if the ping was accepted."""
        token, _, suffix = request.path.removeprefix(dialect.prefix).removesuffix("/").partition("/")
        inbox = self._checks.pings
        if inbox is None:
            return self._reject_unknown_token(connection.address, lacks_tokens=False)
        name = inbox.heartbeat_of(token)
        if name is None:
            return self._reject_unknown_token(connection.address, lacks_tokens=inbox.lacks_tokens)

        admit(name)
        ping = dialect.parse(suffix, request.query)
        if ping is None:
            logger.debug("ping for %s rejected: invalid path after the token", name)
            return HTTPStatus.NOT_FOUND, "the token is valid, but the rest of the URL is not"
        body = await connection.read_body_tail(request, OUTPUT_MAX_BYTES)
        is_truncated = len(body) == OUTPUT_MAX_BYTES
        if is_truncated:
            body = without_first_line(body)
        output = body if ping.output is None else ping.output
        try:
            await inbox.take(name, ping.event, output, connection.waited_ms())
        except Refused as error:
            logger.debug("ping for %s refused: %s", name, error.code)
            return HTTPStatus.SERVICE_UNAVAILABLE, error.sentence
        return HTTPStatus.OK, ""

    def _reject_unknown_token(self, address: str, *, lacks_tokens: bool) -> tuple[HTTPStatus, str]:
        now_s = time.monotonic()
        bucket = self._rate_limits.get(address) or TokenBucket(WRONG_BURST, now_s)
        self._rate_limits[address] = bucket
        if not bucket.take(WRONG_PER_S, now_s):
            return HTTPStatus.TOO_MANY_REQUESTS, "too many unknown tokens"
        logger.debug("ping rejected: unknown token")
        if lacks_tokens:
            return HTTPStatus.SERVICE_UNAVAILABLE, "this host lacks the secret of a token; see `qd secrets`"
        return HTTPStatus.NOT_FOUND, "unknown token"
