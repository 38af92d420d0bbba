"""Imports a document as `qd import` does, and builds the rows of Uptime Kuma."""

import json
import tomllib
from typing import Any

from agent.spec.parser import read_spec
from tui.model.importing.conversion import Conversion, convert
from tui.model.importing.documents import read_document

SHOP = "https://shop.example.org/"
KUMA_DEFAULTS = {
    "id": 1,
    "name": "Shop",
    "type": "http",
    "url": SHOP,
    "method": "GET",
    "hostname": None,
    "port": None,
    "active": True,
    "interval": 60,
    "retryInterval": 60,
    "maxretries": 1,
    "timeout": 10,
    "maxredirects": 5,
    "accepted_statuscodes": ["200-299", "300-399"],
    "authMethod": None,
    "headers": None,
    "dns_resolve_type": "A",
    "dns_resolve_server": "192.0.2.53",
    "tags": [],
}
"""A monitor of a backup that needs no key but `url`."""


def backup(*monitors: dict[str, Any]) -> str:
    rows = [{**KUMA_DEFAULTS, **monitor} for monitor in monitors]
    return json.dumps({"version": "1.23.16", "notificationList": [], "monitorList": rows}, indent=4)


def imported(text: str) -> Conversion:
    return convert(read_document(text))


def checks(text: str) -> dict[str, dict[str, Any]]:
    """Returns the keys of each check by its name. The text has to be a valid spec, or only comments."""
    if tables := tomllib.loads(text):
        read_spec(text)
    return {check.pop("name"): check for check in tables.get("check", ())}


def values(conversion: Conversion) -> dict[str, bytes | None]:
    return {secret.name: secret.value for secret in conversion.secrets}


def assert_commented_out(conversion: Conversion, reason: str) -> None:
    assert checks(conversion.text) == {} and conversion.enabled_count == 0
    assert reason in conversion.text and reason in conversion.remarks[0] + conversion.remarks[1]
