"""Sends one notification through Apprise, in a process of its own (`python -m agent.alerts.apprising`).

Reads JSON from stdin: `url`, `title`, `body`, `type`, `id`. If sending fails, the last line on stderr gives the
reason, without the URL, which may hold a password.

Incident services such as PagerDuty get the alert's id as their key, so that its end closes the incident that its start
opened. All others get plain text, whatever markup they know.
"""

from __future__ import annotations

import json
import logging
import re
import sys
from typing import Any
from urllib.parse import quote, urlencode

INCIDENT_KEYS = ("dedup", "alias", "entity_id")
"""Names that Apprise's incident services have for the key of an incident."""
CLOSED_BY_ALIAS = ("opsgenie", "jira")
"""Services whose incidents Apprise can close only in the process that opened them."""
MARKDOWN_CHATS = ("discord", "guilded", "fluxer", "mmost", "mattermost", "zulip", "ryver", "nctalk")
"""Services that read every text as Markdown, though Apprise sends them plain text."""
MARKUP = re.compile(r"[\\`*_~]")
MENTION = re.compile(r"@(?=(?:everyone|here|channel|all)\b)")
ANSWER_S = 30.0


def main() -> int:
    asked = json.load(sys.stdin)
    try:
        import apprise
    except ImportError:
        print("Apprise is not installed (quarterdeck[alerts])", file=sys.stderr)
        return 1
    log_lines: list[str] = []

    class Heard(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            log_lines.append(record.getMessage())

    logger = logging.getLogger("apprise")
    logger.handlers, logger.propagate = [Heard(logging.WARNING)], False
    service = apprise.Apprise.instantiate(asked["url"])
    if service is None:
        print("Apprise can't read this URL", file=sys.stderr)
        return 1
    title, body, kind = asked["title"], asked["body"], asked["type"]
    schema = asked["url"].partition("://")[0].lower()
    if key := incident_key(service):
        url = with_incident(asked["url"], service, key, asked["id"])
        service = apprise.Apprise.instantiate(url) or service
        kind = "failure" if kind == "info" else kind  # a test has to open an incident, too
    elif schema.startswith(MARKDOWN_CHATS) and "format=" not in asked["url"]:
        title, body = escaped(title), escaped(body)
    if key and kind == "success" and schema in CLOSED_BY_ALIAS:
        done = close_by_alias(service, schema, body)
    else:
        there = apprise.Apprise()
        there.add(service)
        text = apprise.NotifyFormat.TEXT
        done = bool(there.notify(title=title, body=body, notify_type=kind, body_format=text))
    if done:
        return 0
    why = " ".join((log_lines or ["the service rejected it"])[-1].split())
    print(why.replace(asked["url"], "the URL"), file=sys.stderr)
    return 1


def incident_key(service: Any) -> str:
    """Returns the name of the parameter with the key of an incident; empty for services without incidents."""
    arguments = service.template_args
    if "map" not in arguments.get("action", {}).get("values", ()):
        return ""
    return next((name for name in INCIDENT_KEYS if name in arguments), "")


def with_incident(url: str, service: Any, key: str, alert: str) -> str:
    """Returns the URL with a key for this alert's incident, and the action that opens or closes it."""
    shared = getattr(service, key, None)
    more = {key: f"{shared}/{alert}" if shared else alert}
    if "action=" not in url:
        more["action"] = "map"
    return f"{url}{'&' if '?' in url else '?'}{urlencode(more)}"


def close_by_alias(service: Any, schema: str, note: str) -> bool:
    """Closes an alert of Opsgenie or Jira Service Management, which both have the same interface."""
    import requests
    from apprise.plugins.jira import JIRA_API_LOOKUP
    from apprise.plugins.opsgenie import OPSGENIE_API_LOOKUP

    api = (OPSGENIE_API_LOOKUP if schema == "opsgenie" else JIRA_API_LOOKUP)[service.region_name]
    try:
        answer = requests.post(
            f"{api}/{quote(service.alias, safe='')}/close",
            params={"identifierType": "alias"},
            data=json.dumps({"source": service.app_desc, "note": note}),
            headers={"Authorization": f"GenieKey {service.apikey}", "Content-Type": "application/json"},
            verify=service.verify_certificate,
            timeout=ANSWER_S,
        )
    except requests.RequestException as why:
        logging.getLogger("apprise").warning("no connection: %s", type(why).__name__)
        return False
    if answer.status_code not in (200, 202):
        logging.getLogger("apprise").warning("answered %s", answer.status_code)
    return answer.status_code in (200, 202)


def escaped(text: str) -> str:
    """Returns text that Markdown shows as it is, and that mentions nobody."""
    return MENTION.sub("@\u200b", MARKUP.sub(r"\\\g<0>", text))


if __name__ == "__main__":
    sys.exit(main())
