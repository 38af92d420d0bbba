"""Fetches the active alert rules of a mesh, and formats them as spec TOML."""

import json
import logging
from collections.abc import Sequence

import msgspec

from agent.protocol.api.alerts import ALERT_RULES
from agent.spec.alert_rules import AlertRule
from agent.spec.builtin_alerts import omitted_contact_warnings
from discovery.errors import QuarterdeckError, RemoteError
from discovery.rpc import Empty
from tui.client.client import Client

logger = logging.getLogger(__name__)


async def fetch_rules(client: Client) -> list[AlertRule]:
    """Returns the active alert rules of the client's mesh."""
    try:
        response = await client.ask(ALERT_RULES, Empty())
        return msgspec.convert(response.get("rules"), list[AlertRule])
    except msgspec.ValidationError as error:
        raise RemoteError(f"{client.name}: invalid rules: {error}") from error


async def missed_alerts(client: Client, contact: str) -> list[str]:
    """Returns a warning for each built-in alert that the spec replaces with a rule which doesn't notify `contact`."""
    try:
        return omitted_contact_warnings(await fetch_rules(client), [contact])
    except QuarterdeckError as error:
        logger.debug("fetching the alert rules failed: %s", type(error).__name__)
        return []  # The next `qd apply` prints the same warnings.


def rules_toml(rules: Sequence[AlertRule]) -> str:
    """Formats the rules as `[[alert]]` tables."""
    tables = []
    for rule in rules:
        lines = ["[[alert]]  # built in" if rule.builtin else "[[alert]]"]
        for key, value in rule.spec_keys().items():
            if value not in (None, []) or key == "to":  # `to = []` differs from an omitted `to`
                lines.append(f"{key} = {_toml_value(value)}")
        tables.append("\n".join(lines))
    return "\n\n".join(tables)


def _toml_value(value: object) -> str:
    """Formats a string, number or list as a TOML value. The syntax is JSON's, except for unprintable characters."""
    text = json.dumps(value, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08X}" for char in text)
