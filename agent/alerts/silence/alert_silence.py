"""Builds and parses the filter expression (locator) of a silence that applies to a single alert. Pure."""

import re
from collections.abc import Iterable

from agent.chain.admin.admin_state import Silence

_OF_ALERT = re.compile(r'alerts name=".*" subject=".*" id:([0-9a-z]{1,32}),/', re.DOTALL)


def alert_locator(alert_id: str, name: str, subject: str) -> str:
    """Returns the filter expression for a silence that mutes only this alert.

    Nodes recognise such a silence by this exact form, including the final `,/`.
    """
    name, subject = (text.replace("\\", "\\\\").replace('"', '\\"') for text in (name, subject))
    return f'alerts name="{name}" subject="{subject}" id:{alert_id},/'


def silenced_alert(locator: str) -> str | None:
    """Returns the alert id if the silence's filter targets a single alert, and otherwise None."""
    found = _OF_ALERT.fullmatch(locator)
    return found[1] if found else None


def silences_by_alert(silences: Iterable[Silence], now_ms: int) -> dict[str, Silence]:
    """Returns the active silences that target a single alert, by alert id."""
    by_alert = {}
    for silence in silences:
        alert_id = silenced_alert(silence.locator)
        if alert_id is not None and silence.is_active(now_ms):
            by_alert[alert_id] = silence
    return by_alert
