"""The alerts that are in force in a mesh: asks a node for them, and writes them as a spec would."""

from __future__ import annotations

import json
from collections.abc import Sequence

import msgspec

from agent.core.api.alerts import ALERT_RULES
from agent.spec.alert_rules import AlertRule
from agent.spec.builtin_alerts import omitted_contact_warnings
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.levels import if_old
from discovery.rpc import Empty
from tui.client.client import Client


async def fetch_rules(client: Client) -> list[AlertRule]:
    """Returns the rules of the client's mesh. Refused `old_build` by an agent of 0.3.0."""
    try:
        response = await client.ask(ALERT_RULES, Empty())
        return msgspec.convert(response.get("rules"), list[AlertRule])
    except Refused as error:
        raise if_old(error, client.name) from error
    except msgspec.ValidationError as error:
        raise RemoteError(f"{client.name}: invalid rules: {error}") from error


async def missed_alerts(client: Client, contact: str) -> list[str]:
    """Returns a sentence for each built-in alert that a contact doesn't get because the spec replaces it."""
    try:
        return omitted_contact_warnings(await fetch_rules(client), [contact])
    except QuarterdeckError:
        return []  # the next `qd apply` says it


def rules_toml(rules: Sequence[AlertRule]) -> str:
    """Returns the rules as tables of a spec."""
    tables = []
    for rule in rules:
        keys = {
            key: value for key, value in rule.spec_keys().items() if value not in (None, []) or key == "to"
        }
        lines = [f"{key} = {_toml(value)}" for key, value in keys.items()]
        tables.append("\n".join(["[[alert]]" + "  # built in" * rule.builtin, *lines]))
    return "\n\n".join(tables)


def _toml(value: object) -> str:
    """Returns a text, number or list. TOML writes them as JSON does, but has other escapes for rare characters."""
    text = json.dumps(value, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08X}" for char in text)
