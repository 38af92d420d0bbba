"""Runs one probe with a timeout, and provides the steps that protocols share: name lookup, connection and TLS.

Each protocol's module is imported at its first use, so that a TCP health check doesn't load h11.
"""

import asyncio
import importlib
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial

from agent.mesh.network.probe.certificates import Lifetime
from agent.mesh.network.probe.connection import Connection, connect, knock, try_addresses
from agent.mesh.network.probe.failure import ProbeFailed, Untrusted
from agent.mesh.network.probe.name_lookup import look_up
from agent.protocol.ops.endpoint import Endpoint
from agent.protocol.ops.probe_result import Expectation, ProbeResult, Result
from agent.system.clocks.steady_clock import steady_ms
from discovery.text import clean
from discovery.time_units import HOUR_MS
lazy from agent.mesh.network.probe.tls import start_tls

logger = logging.getLogger(__name__)


DETAIL_MAX = 200
ADDRESSES_SHOWN = 32
CLOSE_WAIT_S = 0.25
DEFAULT_EXPECTATION = Expectation()


async def probe(
    endpoint: Endpoint, timeout_s: float, expected: Expectation = DEFAULT_EXPECTATION
) -> ProbeResult:
    """Probes an endpoint, and returns success or the step that failed.

    Whatever the target sends, the probe takes at most `timeout_s`, reads about one MiB at most, and doesn't raise.
    """
    return await Probe(endpoint, timeout_s, expected).run()


class Probe:
    """The state of one running probe, such as the resolved addresses, which is reported even after a failure.

    Each protocol's probe function takes this object. The function returns a text to display on success, such as the
    HTTP status, or raises ProbeFailed.
    """

    def __init__(self, endpoint: Endpoint, timeout_s: float, expected: Expectation) -> None:
        self.endpoint = endpoint
        self.timeout_s = timeout_s
        self.expected = expected
        self.on_timeout: tuple[Result, str] = ("timeout", "no response")
        """The result and detail to report if the timeout expires during the current step."""
        self.addresses: tuple[str, ...] = ()
        self.address: str | None = None
        self.address_errors: list[str] = []
        """An error message for each address that was tried without success before `address`."""
        self.redirect_count = 0
        self.http_status: int | None = None
        self.was_closed = False
        self.ended_s: float | None = None
        """The time at which the response time ends, if that is before the end of the probe."""
        self._has_connected = False
        self._lifetimes: list[Lifetime] = []

    async def run(self) -> ProbeResult:
        started_s = time.monotonic()
        module_name, _, function_name = self.endpoint.check_kind.probe.partition(":")
        module = importlib.import_module(f"agent.mesh.network.probe.{module_name}")
        probe_function: Callable[[Probe], Awaitable[str]] = getattr(module, function_name)

        result: Result = "open"
        try:
            async with asyncio.timeout(self.timeout_s):
                detail = await probe_function(self)
        except TimeoutError:
            result, detail = self.on_timeout
        except ProbeFailed as error:
            result = error.result
            detail = error.detail
            if isinstance(error, Untrusted) and self.expected.if_untrusted:
                detail = f"{detail}; {self.expected.if_untrusted}"

        if result != "open":
            logger.debug(
                "%s probe failed after %s redirects: %s", self.endpoint.scheme, self.redirect_count, result
            )
        return self._build_result(result, detail, started_s)

    async def look_up(self, host: str) -> tuple[str, ...]:
        """Returns the addresses of a host name. Raises ProbeFailed if the name doesn't resolve.

        The addresses are also stored for the probe's result, unless a redirect led to this host.
        """
        # A redirect's host comes from a response header, and details never quote headers.
        name = "its name" if self.redirect_count else host
        self.on_timeout = "no_name", f"no response to the query for {name}"
        addresses = await look_up(host)
        self.on_timeout = "timeout", "no response"
        if not self.redirect_count:
            self.addresses = addresses
            self.address = addresses[0]
        return addresses

    async def reach[T](
        self,
        host: str,
        attempt: Callable[[str], Awaitable[T]],
        dispose: Callable[[T], object] = lambda result: None,
    ) -> T:
        """Returns the result of `attempt` for the first address of `host` that responds. Raises ProbeFailed."""
        result, address, errors = await try_addresses(await self.look_up(host), attempt, dispose)
        self._has_connected = True
        if not self.redirect_count:
            self.address = address
            self.address_errors = errors
        return result

    async def connect(self, endpoint: Endpoint) -> Connection:
        """Opens a TCP connection, with TLS if the endpoint uses it. The caller closes it. Raises ProbeFailed."""
        connection = await self.reach(endpoint.host, partial(connect, port=endpoint.port), Connection.close)
        if endpoint.uses_tls:
            try:
                await self._start_tls(connection, endpoint.host)
            except BaseException:
                connection.close()
                raise
        return connection

    async def _start_tls(self, connection: Connection, host: str) -> None:
        # `tls_name` doesn't apply after a redirect to another host.
        if host == self.endpoint.host and self.expected.tls_name:
            host = self.expected.tls_name
        self.on_timeout = "tls", "no response to the TLS handshake"
        await start_tls(
            connection, host, self.expected, self._lifetimes, is_redirected=bool(self.redirect_count)
        )
        self.on_timeout = "timeout", "no response"

    def _build_result(self, result: Result, detail: str, started_s: float) -> ProbeResult:
        if self.redirect_count and result not in ("open", "http", "content"):
            detail = f"after a redirect: {detail}"
        details = [detail]
        first_to_expire = min(self._lifetimes, key=lambda lifetime: lifetime.ends_at_ms, default=None)
        if first_to_expire is not None and result == "open":
            details.append(_validity_text(first_to_expire))
        details += self.address_errors
        text = clean("; ".join(filter(None, details)))

        return ProbeResult(
            result=result,
            detail=text[:DETAIL_MAX] or None,
            took_ms=round(((self.ended_s or time.monotonic()) - started_s) * 1000, 1),
            address=self.address,
            addresses=self.addresses[:ADDRESSES_SHOWN],
            status=self.http_status,
            no_connection=result in ("refused", "timeout", "unreachable") and not self._has_connected,
            cert_expires_at_ms=first_to_expire.ends_at_ms if first_to_expire else None,
            cert_name=clean(first_to_expire.name) if first_to_expire else "",
            cert_expiring_at_ms=min((each.expiring_at_ms for each in self._lifetimes), default=None),
            was_closed=self.was_closed,
        )


async def probe_connection(probe: Probe) -> str:
    """Probes a tcp:// or tls:// endpoint by opening a connection and closing it again."""
    endpoint = probe.endpoint
    if not endpoint.uses_tls and not probe.expected.awaits_close:
        await probe.reach(endpoint.host, partial(knock, port=endpoint.port))
        return ""
    with closing(await probe.connect(endpoint)) as connection:
        if probe.expected.awaits_close:
            probe.ended_s = time.monotonic()
            probe.on_timeout = "open", ""
            probe.was_closed = await _is_closed_at_once(connection)
    return ""


async def _is_closed_at_once(connection: Connection) -> bool:
    try:
        async with asyncio.timeout(CLOSE_WAIT_S):
            return not await connection.receive()
    except OSError as error:  # also the timeout
        return isinstance(error, ConnectionResetError)


def _validity_text(certificate: Lifetime) -> str:
    hours = (certificate.ends_at_ms - steady_ms()) / HOUR_MS
    if hours < 0:
        return f"{certificate.name or 'the certificate'} has expired"
    # Rounded down, as in the column CERT.
    remaining = f"{int(hours / 24)} days" if hours >= 48 else f"{int(hours)} h"
    return f"{certificate.name or 'certificate'} valid for {remaining}"
