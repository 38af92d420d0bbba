"""One probe, step by step: the name, the connection, TLS, the HTTP answer and its redirects; or DNS; or ping.

Each protocol's module is imported at its first use: the health of a daemon on a TCP port doesn't load h11.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import time
from functools import partial

from agent.core.ops.endpoint import Endpoint, redirect_target
from agent.core.ops.probe_result import GOOD_STATUSES, Expectation, ProbeResult, Result
from agent.mesh.network.probe.certificates import Lifetime
from agent.mesh.network.probe.connection import Connection, at_any, connect
from agent.mesh.network.probe.failure import ProbeFailed, Untrusted
from agent.mesh.network.probe.name_lookup import look_up
from agent.mesh.network.probe.visit import Visit
from agent.process.event_log import without_controls
from discovery.wording import counted

DETAIL_MAX = 200
ADDRESSES_SHOWN = 32
REDIRECTS = (301, 302, 303, 307, 308)
FIRST_ANSWER = Expectation()


async def probe(endpoint: Endpoint, timeout_s: float, expected: Expectation = FIRST_ANSWER) -> ProbeResult:
    """Returns how far this host gets to an endpoint. No answer costs more than `timeout_s` and a MiB, or raises an error."""
    return await _Probe(endpoint, timeout_s, expected).run()


class _Probe:
    """Collects the facts of one probe, so that those of the steps before a failure are kept."""

    def __init__(self, endpoint: Endpoint, timeout_s: float, expected: Expectation) -> None:
        self._endpoint = endpoint
        self._timeout_s = timeout_s
        self._expected = expected
        self._if_late: tuple[Result, str] = ("timeout", "no response")
        self._addresses: tuple[str, ...] = ()
        self._address: str | None = None
        self._passed_over: list[str] = []
        self._has_connected = False
        self._redirects = 0
        self._visit = Visit(endpoint, expected)
        self._status: int | None = None
        self._lifetimes: list[Lifetime] = []

    async def run(self) -> ProbeResult:
        began = time.monotonic()
        steps = {"dns": self._dns, "ping": self._ping}.get(self._endpoint.scheme, self._follow)
        result: Result
        try:
            async with asyncio.timeout(self._timeout_s):
                result, detail = "open", await steps()
        except TimeoutError:
            result, detail = self._if_late
        except ProbeFailed as error:
            result, detail = error.result, error.detail
            if isinstance(error, Untrusted) and self._expected.if_untrusted:
                detail = f"{detail}; {self._expected.if_untrusted}"
        if self._redirects and result not in ("open", "http", "content"):
            detail = f"after a redirect: {detail}"
        first = min(self._lifetimes, key=lambda each: each.ends_at_ms, default=None)
        validity = _validity(first) if first is not None and result == "open" else ""
        return ProbeResult(
            result=result,
            detail=without_controls("; ".join(filter(None, [detail, validity, *self._passed_over])))[
                :DETAIL_MAX
            ]
            or None,
            took_ms=round((time.monotonic() - began) * 1000, 1),
            address=self._address,
            addresses=self._addresses[:ADDRESSES_SHOWN],
            status=self._status,
            no_connection=result in ("refused", "timeout", "unreachable") and not self._has_connected,
            cert_expires_at_ms=first and first.ends_at_ms,
            cert_name=without_controls(first.name) if first else "",
            cert_expiring_at_ms=min((each.expiring_at_ms for each in self._lifetimes), default=None),
        )

    async def _look_up(self, host: str) -> tuple[str, ...]:
        """Returns the addresses of a name. That of a redirect comes from a header, so no detail has it."""
        self._if_late = "no_name", f"no response to the query for {'its name' if self._redirects else host}"
        addresses = await look_up(host)
        self._if_late = "timeout", "no response"
        if not self._redirects:
            self._addresses, self._address = addresses, addresses[0]
        return addresses

    async def _follow(self) -> str:
        endpoint = self._endpoint
        while True:
            addresses = await self._look_up(endpoint.host)
            connection, address, notes = await at_any(
                addresses, partial(connect, port=endpoint.port), Connection.close
            )
            self._has_connected = True
            if not self._redirects:
                self._address, self._passed_over = address, notes
            with contextlib.closing(connection):
                if endpoint.uses_tls:
                    from agent.mesh.network.probe.tls import shake_hands

                    self._if_late = "tls", "no response to the TLS handshake"
                    await shake_hands(
                        connection,
                        self._tls_name(endpoint),
                        self._expected.verify,
                        self._lifetimes,
                        is_redirected=bool(self._redirects),
                    )
                outcome = await self._http(connection, endpoint) if endpoint.uses_http else ""
            if isinstance(outcome, str):
                return outcome
            endpoint = outcome
            self._redirects += 1

    def _tls_name(self, endpoint: Endpoint) -> str:
        is_first_host = endpoint.host == self._endpoint.host
        if is_first_host and self._expected.tls_name:
            return self._expected.tls_name
        return endpoint.host

    async def _http(self, connection: Connection, endpoint: Endpoint) -> str | Endpoint:
        """Returns the detail of a good answer, or the target of a redirect."""
        from agent.mesh.network.probe.http_exchange import Exchange, status_text

        expected, exchange = self._expected, Exchange(connection)
        self._if_late = "timeout", "connected, but no response to the HTTP request"
        status, location = await exchange.ask(endpoint, self._visit.request(endpoint))
        self._status, text = status, status_text(status)
        if expected.redirects and location and status in REDIRECTS and status not in expected.statuses:
            if self._redirects >= expected.redirects:
                raise ProbeFailed("http", f"more than {counted(expected.redirects, 'redirect')}")
            if (target := redirect_target(endpoint, location)) is None:
                raise ProbeFailed("http", f"{text}, to an address that can't be checked")
            self._visit.redirected(endpoint, status, exchange.cookies())
            return target
        if status not in (expected.statuses or GOOD_STATUSES):
            wanted = (
                " or ".join(map(str, expected.statuses)) if len(expected.statuses) < 4 else "one of `status`"
            )
            raise ProbeFailed("http", f"{text}, not {wanted}" if status in GOOD_STATUSES else text)
        awaited = "rest of the response" if expected.absent else "expected text"
        self._if_late = "timeout", f"{text}, but the {awaited} didn't arrive in time"
        if fault := await exchange.fault_in_body(expected.contains, expected.absent):
            raise ProbeFailed("content", f"{text}, but {fault}")
        return text

    async def _dns(self) -> str:
        endpoint, wanted = self._endpoint, self._expected.contains
        with contextlib.suppress(ValueError):
            wanted = str(ipaddress.ip_address(wanted))
        found = await (self._ask_server(":" in wanted) if endpoint.server else self._look_up(endpoint.host))
        if not found:
            raise ProbeFailed("no_name", "the name has no address")
        shown = ", ".join(found[:3]) + ", …" * (len(found) > 3)
        if wanted and wanted not in found:
            raise ProbeFailed("content", f"the name resolves to a different address: {shown}")
        return shown

    async def _ask_server(self, ipv6_first: bool) -> tuple[str, ...]:
        """Returns the name's addresses of one family; those of the other if it has none. `address` is the server's."""
        from agent.mesh.network.probe.dns_query import AAAA, A, ask_server

        endpoint = self._endpoint
        servers = await self._look_up(endpoint.server)
        self._addresses = ()
        for kind in (AAAA, A) if ipv6_first else (A, AAAA):
            ask = partial(ask_server, port=endpoint.port, name=endpoint.host, kind=kind)
            self._addresses, self._address, _ = await at_any(servers, ask)
            if self._addresses:
                break
        return self._addresses

    async def _ping(self) -> str:
        from agent.mesh.network.probe.ping import ping

        addresses = await self._look_up(self._endpoint.host)
        _, self._address, self._passed_over = await at_any(
            addresses, partial(ping, timeout_s=self._timeout_s)
        )
        return ""


def _validity(certificate: Lifetime) -> str:
    hours = (certificate.ends_at_ms / 1000 - time.time()) / 3600
    if hours < 0:
        return f"{certificate.name or 'the certificate'} has expired"
    left = f"{hours / 24:.0f} days" if hours >= 48 else f"{hours:.0f} h"
    return f"{certificate.name or 'certificate'} valid for {left}"
