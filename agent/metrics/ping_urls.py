"""The addresses at which jobs report to Healthchecks and to Uptime Kuma, with the answers of these two."""

from __future__ import annotations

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
from agent.metrics.http_server import Admit, Taker
from agent.process.masking import without_first_line
from discovery.bounded_dict import BoundedDict
from discovery.errors import Refused
from discovery.token_bucket import TokenBucket

OUTPUT_MAX_BYTES = 100_000
WRONG_BURST, WRONG_PER_S = 30, 5.0
"""Wrong tokens from one address that get 404."""
ADDRESSES_MAX = 4096
METHODS = ("GET", "HEAD", "POST", "PUT")

_FAILURE = re.compile(r"(?i)(?:^|[&?])(?:status=(?:down|fail|error)|success=(?:false|no|0))")


class Ping(NamedTuple):
    """A report, as far as its URL has it."""

    event: str | int
    """`start`, `log`, `success`, `fail`, or an exit status."""
    output: bytes | None = None
    """None if the body has it."""


def read_healthchecks(ending: str, query: str) -> Ping | None:
    """Returns the report of a URL with this ending behind its token; None if there is no such URL. A failure in the
    words of Kuma or Gatus is not taken for a success."""
    if not ending and _FAILURE.search(query):
        return Ping("fail")
    if re.fullmatch(r"[0-9]{1,3}", ending) and int(ending) <= 255:
        return Ping(int(ending))
    return Ping(ending or "success") if ending in ("", "start", "fail", "log") else None


def read_kuma(ending: str, query: str) -> Ping | None:
    """Does the same for Uptime Kuma. Kuma shows a push URL with `?status=up`, and borgmatic appends a second `?status=`.
    So any status but `up` is a failure, wherever it stands."""
    given = parse_qs(query.replace("?status=", "&status="))
    message = given.get("msg", [""])[-1]
    event = "fail" if set(given.get("status", ())) - {"up"} else "start" if message == "start" else "success"
    return None if ending else Ping(event, message.encode())


def _text(status: HTTPStatus, problem: str = "") -> Response:
    return Response(status, f"{problem}\n".encode() if problem else b"OK")


def _json(status: HTTPStatus, problem: str = "") -> Response:
    answer = {"ok": False, "msg": problem} if problem else {"ok": True}
    return Response(status, msgspec.json.encode(answer), "application/json")


class _Dialect(NamedTuple):
    start: str
    read: Callable[[str, str], Ping | None]
    answer: Callable[[HTTPStatus, str], Response]


_DIALECTS = (_Dialect("/ping/", read_healthchecks, _text), _Dialect("/api/push/", read_kuma, _json))


class PingUrls:
    """Gives reports with a right token to the checks. The limit for wrong tokens never applies to a right one."""

    def __init__(self, checks: CheckManager) -> None:
        self._checks = checks
        self._wrong = BoundedDict[str, TokenBucket](ADDRESSES_MAX)

    def takers(self) -> dict[str, Taker]:
        return {dialect.start: partial(self._respond, dialect) for dialect in _DIALECTS}

    async def _respond(
        self, dialect: _Dialect, connection: Connection, request: Request, admit: Admit
    ) -> Response:
        if request.method not in METHODS:
            return Response(HTTPStatus.METHOD_NOT_ALLOWED, headers=(f"Allow: {', '.join(METHODS)}",))
        response = dialect.answer(*await self._take(dialect, connection, request, admit))
        return response._replace(headers=("Cache-Control: no-store",))

    async def _take(
        self, dialect: _Dialect, connection: Connection, request: Request, admit: Admit
    ) -> tuple[HTTPStatus, str]:
        """Returns the status, and the reason if the report wasn't taken."""
        token, _, ending = request.path.removeprefix(dialect.start).removesuffix("/").partition("/")
        inbox = self._checks.pings
        if inbox is None or (name := inbox.heartbeat_of(token)) is None:
            return self._unknown(connection.address, lacks_tokens=inbox is not None and inbox.lacks_tokens)
        admit(name)
        if (ping := dialect.read(ending, request.query)) is None:
            return HTTPStatus.NOT_FOUND, "the token is valid, but the rest of the URL is not"
        body = await connection.body_end(request, OUTPUT_MAX_BYTES)
        is_truncated = len(body) == OUTPUT_MAX_BYTES
        if is_truncated:
            body = without_first_line(body)
        output = body if ping.output is None else ping.output
        try:
            await inbox.take(name, ping.event, output, connection.waited_ms())
        except Refused as error:
            return HTTPStatus.SERVICE_UNAVAILABLE, error.sentence
        return HTTPStatus.OK, ""

    def _unknown(self, address: str, *, lacks_tokens: bool) -> tuple[HTTPStatus, str]:
        now_s = time.monotonic()
        bucket = self._wrong[address] = self._wrong.get(address) or TokenBucket(WRONG_BURST, now_s)
        if not bucket.take(WRONG_PER_S, now_s):
            return HTTPStatus.TOO_MANY_REQUESTS, "too many unknown tokens"
        if lacks_tokens:
            return HTTPStatus.SERVICE_UNAVAILABLE, "this host lacks the secret of a token; see `qd secrets`"
        return HTTPStatus.NOT_FOUND, "unknown token"
