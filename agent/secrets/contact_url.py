"""Finds the mistakes in the URL of a contact that show without loading Apprise. No sentence quotes the URL. Pure."""

from __future__ import annotations

import re
from urllib.parse import parse_qs, urlsplit

_URL = re.compile(r"(?P<scheme>[A-Za-z0-9]{1,32})://(?P<authority>[^/?#]*)(?P<rest>.*)", re.DOTALL)
_PORT = re.compile(r":[0-9]*\Z")
ESCAPES = {"/": "%2F", "@": "%40", "#": "%23", "?": "%3F", "[": "%5B", "]": "%5D", " ": "%20"}
PING_SCHEMES = ("http", "https")
INCIDENT_SERVICES = (
    *("pagerduty", "opsgenie", "jira", "splunk", "victorops", "pagertree", "goalert", "firehydrant", "ilert"),
    *("squadcast", "opsimate", "incidentio", "signl4", "spike"),
)
"""Beginnings of the schemes of services that open an incident for each message."""
_COLON_IN_TOKEN = ("tgram",)
"""Schemes whose URLs begin with a token that has a colon, and may name a `/@channel` behind it."""


def scheme_of(url: str) -> str:
    """Returns the scheme in lower case; empty for text that is no URL."""
    return found["scheme"].lower() if (found := _URL.fullmatch(url)) else ""


def is_plain_json(url: str) -> bool:
    """Returns True for a `json://` URL without options, which needs no Apprise."""
    return scheme_of(url) == "json" and "?" not in url


def url_problem(url: str, *, ping: bool = False) -> str:
    """Returns `why; what to do` for a URL that can't work as it is written; else an empty text."""
    if (found := _URL.fullmatch(url)) is None:
        return "not a URL; write it as SERVICE://…, such as ntfys://ntfy.sh/TOPIC"
    if not url.isprintable():
        return "the URL contains a newline or another control character; specify one URL on one line"
    scheme = found["scheme"].lower()
    if ping and scheme not in PING_SCHEMES:
        return (
            "--ping needs an http:// or https:// URL; leave it out for a service that receives notifications"
        )
    if marks := _unescaped(scheme, found["authority"], found["rest"]):
        escapes = " and ".join(f"{ESCAPES[mark]} for {'a space' if mark == ' ' else mark}" for mark in marks)
        return f"the user or password in the URL has a character that must be escaped; write {escapes}"
    if (ping or is_plain_json(url)) and not _has_host(url):
        return f"its URL is invalid; write it as {scheme}://HOST:PORT/PATH"
    if scheme == "tgram" and not _has_chat(found["rest"]):
        return (
            "the Telegram URL has no chat id, so notifications go to whoever wrote to the bot last, or to nobody; "
            "write it as tgram://BOT_TOKEN/CHAT_ID"
        )
    return ""


def login_hint(url: str) -> str:
    """Returns advice for a URL that didn't work, if its password may end early in a way that is valid all the same."""
    found = _URL.fullmatch(url)
    if found is None or ":" not in found["authority"] or "@" not in found["rest"].partition("?")[0]:
        return ""
    return (
        ""
        if scheme_of(url) in _COLON_IN_TOKEN
        else "check the URL: in a password, write %2F for / and %40 for @"
    )


def _unescaped(scheme: str, authority: str, rest: str) -> list[str]:
    """Returns the characters that a user or password has, and that it may have only as escapes."""
    login, at, host = authority.rpartition("@")
    has_bad_port = ":" in _PORT.sub("", host).rpartition("]")[2]
    if "@" in rest and scheme not in _COLON_IN_TOKEN and (has_bad_port or (not at and host.endswith(":"))):
        login = authority + rest.partition("@")[0]
    return [mark for mark in ESCAPES if mark in login]


def _has_chat(rest: str) -> bool:
    """Returns True if the part of a Telegram URL after the token names a chat, in the path or with `to`."""
    path, _, query = rest.partition("?")
    has_to = any(name.lower() == "to" for name in parse_qs(query))
    return has_to or bool(path.strip("/, "))


def _has_host(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return bool(parts.hostname) and parts.port != 0 and " " not in url
    except ValueError:
        return False
