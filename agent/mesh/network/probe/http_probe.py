"""The probe for http:// and https:// checks: follows redirects, and checks the final response."""

import contextlib

from agent.mesh.network.probe.failure import ProbeFailed
from agent.mesh.network.probe.prober import Probe
from agent.mesh.network.probe.redirect_session import RedirectSession
from agent.protocol.ops.endpoint import redirect_target, with_parameters
from agent.protocol.ops.probe_result import GOOD_STATUSES
from discovery.wording import counted
lazy from agent.mesh.network.probe.http_exchange import Exchange, status_text

REDIRECT_STATUSES = (301, 302, 303, 307, 308)
STATUSES_IN_DETAIL = 3


async def probe_http(probe: Probe) -> str:
    """Requests the endpoint, follows redirects, and returns the final status as text. Raises ProbeFailed."""
    expected = probe.expected
    endpoint = with_parameters(probe.endpoint, expected.secrets)
    session = RedirectSession(endpoint, expected)
    while True:
        with contextlib.closing(await probe.connect(endpoint)) as connection:
            exchange = Exchange(connection)
            probe.on_timeout = "timeout", "connected, but no response to the HTTP request"
            status, location = await exchange.send_request(endpoint, session.build_request(endpoint))
            probe.http_status = status
            text = status_text(status)
            # A check that expects a redirect's status tests the redirect itself.
            should_follow = (
                expected.redirects and status in REDIRECT_STATUSES and status not in expected.statuses
            )
            if not should_follow or not location:
                await _check_response(probe, exchange, status, text)
                return text

        if probe.redirect_count >= expected.redirects:
            raise ProbeFailed("http", f"more than {counted(expected.redirects, 'redirect')}")
        target = redirect_target(endpoint, location)
        if target is None:
            raise ProbeFailed("http", f"{text}, to an address that can't be checked")
        session.record_redirect(endpoint, status, exchange.cookies())
        endpoint = target
        probe.redirect_count += 1


async def _check_response(probe: Probe, exchange: Exchange, status: int, text: str) -> None:
    """Raises ProbeFailed if the status or the body isn't as expected. `text` is the status as shown to users."""
    expected = probe.expected
    if status not in (expected.statuses or GOOD_STATUSES):
        if status not in GOOD_STATUSES:
            raise ProbeFailed("http", text)
        # The status looks like a success, so the detail has to explain the failure.
        accepted = "one of `status`"
        if len(expected.statuses) <= STATUSES_IN_DETAIL:
            accepted = " or ".join(map(str, expected.statuses))
        raise ProbeFailed("http", f"{text}, not {accepted}")

    awaited = "rest of the response" if expected.absent else "expected text"
    probe.on_timeout = "timeout", f"{text}, but the {awaited} didn't arrive in time"
    problem = await exchange.find_body_problem(expected.contains, expected.absent)
    if problem:
        raise ProbeFailed("content", f"{text}, but {problem}")
