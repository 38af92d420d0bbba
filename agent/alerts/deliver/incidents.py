"""Adapts the URL of an incident service, such as PagerDuty, to one alert: its key, severity and host."""

import json
import logging
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote, urlencode

import requests
lazy from apprise.plugins.jira import JIRA_API_LOOKUP
lazy from apprise.plugins.opsgenie import OPSGENIE_API_LOOKUP

from agent.alerts.records.send_attempt import SendRequest

INCIDENT_KEYS = ("dedup", "alias", "entity_id")
"""Names that Apprise's incident services have for the key of an incident."""
CLOSED_BY_ALIAS = ("opsgenie", "jira")
"""Services whose incidents Apprise can close only in the process that opened them."""
PRIORITIES = {"critical": "1", "warning": "3"}
"""The priority at Opsgenie and Jira, by severity."""
LABEL_PREFIXES = {"pagertree": "-", "splunk": "", "victorops": "", "signl4": "", "teampager": ""}
"""The prefix of a URL parameter that becomes a custom field, unless that is `+`; empty if a service has no such fields."""


def incident_key(service: Any) -> str:
    """Returns the name of the parameter with the key of an incident; empty for services without incidents."""
    arguments = service.template_args
    if "map" not in arguments.get("action", {}).get("values", ()):
        return ""
    return next((name for name in INCIDENT_KEYS if name in arguments), "")


def incident_url(request: SendRequest, service: Any, scheme: str) -> str:
    """Returns the URL of an incident service such as PagerDuty, with query parameters for this alert.

    The parameters set the incident's key, the action that opens or closes the incident, and, where supported, the
    severity and host.
    """
    key = incident_key(service)
    shared = getattr(service, key, None)
    url = _with_parameters(request.url, {key: f"{shared}/{request.id}" if shared else request.id})
    defaults = {"action": "map"}
    label_prefix = LABEL_PREFIXES.get(scheme, "+")
    if label_prefix:
        defaults[f"{label_prefix}severity"] = request.severity
        defaults[f"{label_prefix}host"] = request.host
    if scheme in CLOSED_BY_ALIAS:
        defaults["priority"] = PRIORITIES.get(request.severity, "")
    if scheme == "pagerduty" and service.source == service.template_tokens["source"]["default"]:
        defaults["source"] = request.host
    return with_defaults(url, {name: value for name, value in defaults.items() if value})


def with_defaults(url: str, parameters: Mapping[str, str]) -> str:
    """Returns the URL with the given query parameters added, unless the URL already sets them."""
    query = unquote(url.partition("?")[2]).lower()
    return _with_parameters(
        url, {name: value for name, value in parameters.items() if f"{name}=" not in query}
    )


def _with_parameters(url: str, parameters: Mapping[str, str]) -> str:
    return f"{url}{'&' if '?' in url else '?'}{urlencode(parameters)}" if parameters else url


def close_by_alias(service: Any, scheme: str, note: str) -> bool:
    """Closes an incident in Opsgenie or Jira Service Management. Returns True on success.

    Both have the same HTTP API, which identifies the incident by `service.alias`.
    """
    api = (OPSGENIE_API_LOOKUP if scheme == "opsgenie" else JIRA_API_LOOKUP)[service.region_name]
    try:
        response = requests.post(
            f"{api}/{quote(service.alias, safe='')}/close",
            params={"identifierType": "alias"},
            data=json.dumps({"source": service.app_desc, "note": note}),
            headers={"Authorization": f"GenieKey {service.apikey}", "Content-Type": "application/json"},
            verify=service.verify_certificate,
            timeout=service.request_timeout,
        )
    except requests.RequestException:
        logging.getLogger("apprise").warning("no connection")  # `SendWatch` reads the error
        return False
    return response.status_code in (200, 202)
