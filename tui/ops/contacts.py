"""Requests about contacts that the CLI and the console share."""

from typing import Any

import msgspec
lazy import apprise

from agent.protocol.api.alerts import TEST_CONTACT, ContactTestRequest, ContactTestResponse
from agent.secrets.contact_url import PING_SCHEMES, scheme_of
from discovery.errors import QuarterdeckError, RemoteError
lazy from agent.spec.route_rules import broken_routes
lazy from tui.client.client import Client
lazy from tui.ops.apply_spec import find_target, read_current

TEST_TIMEOUT_S = 90.0
"""Timeout of a test notification. It exceeds the minute that a host waits for a notification service."""
SPEC_TIMEOUT_S = 5.0


def service_of(url: str) -> str:
    """Returns the scheme of a contact URL. For a known service's HTTP webhook, returns that service's Apprise scheme."""
    if scheme_of(url) not in PING_SCHEMES:
        return scheme_of(url)

    service: Any = apprise.Apprise.instantiate(url)
    return scheme_of(url if service is None else service.url())


async def send_test(client: Client, name: str | None) -> ContactTestResponse:
    """Sends a test notification from the mesh to one contact, or to all contacts if `name` is None."""
    try:
        response = await client.call(TEST_CONTACT, ContactTestRequest(name=name), TEST_TIMEOUT_S)
        return msgspec.convert(response, ContactTestResponse)
    except msgspec.ValidationError as error:
        raise RemoteError(
            f"{client.name} sent an invalid response; is it running a different version?"
        ) from error


async def removal_warnings(client: Client, name: str) -> list[str]:
    """Returns a sentence for each route and alert of the active spec that sends to the contact `name`."""
    unchecked = f"can't check which routes and alerts use {name}"
    try:
        current = await read_current(await find_target(client, [], client.mesh), SPEC_TIMEOUT_S)
    except QuarterdeckError as error:
        return [f"{unchecked}: {error}"]
    spec = current.spec
    if spec is None:
        return [f"{unchecked}: {current.unread}"]
    others = {to for route in spec.route for to in route.to} - {name}
    broken_alerts = [
        f"alert {alert.name} can't notify {name} without that contact; change its `to` with `qd edit`"
        for alert in spec.alert
        if alert.enabled and name in (alert.to or ())
    ]
    return [*broken_routes(spec.route, others), *broken_alerts]
