"""Validates a contact's URL as far as possible without loading Apprise. Messages never quote the URL."""

import os
import re
from urllib.parse import parse_qs, urlsplit

_URL = re.compile(r"(?P<scheme>[A-Za-z0-9]{1,32})://(?P<authority>[^/?#]*)(?P<rest>.*)", re.DOTALL)
_PORT = re.compile(r":[0-9]*\Z")
ESCAPES = {"/": "%2F", "@": "%40", "#": "%23", "?": "%3F", "[": "%5B", "]": "%5D", " ": "%20"}
PING_SCHEMES = ("http", "https")
INCIDENT_SERVICES = (
    *("pagerduty", "opsgenie", "jira", "splunk", "victorops", "pagertree", "goalert", "firehydrant", "ilert"),
    *("squadcast", "opsimate", "incidentio", "signl4", "spike", "teampager"),
)
"""Scheme prefixes of the services that open an incident for each notification."""
_EXAMPLE_TOPIC = re.compile(
    r"(ntfys?|https?)://([^/]*@)?(ntfy\.sh(:\d+)?/+|(?<=ntfy://)|(?<=ntfys://))topic/*(\?.*)?", re.IGNORECASE
)
"""The manual's placeholder as a topic on the public ntfy server, which a URL without a host also uses."""
_COLON_IN_TOKEN = ("tgram",)
"""Schemes in which `a:b/@c` is a token and a channel, although it looks like a login."""


def scheme_of(url: str) -> str:
    """Returns a URL's scheme in lower case, or an empty string if the text isn't a URL."""
    parts = _URL.fullmatch(url)
    return parts["scheme"].lower() if parts else ""


def is_plain_json(url: str) -> bool:
    """Returns True for a `json://` URL without options, which needs no Apprise."""
    return scheme_of(url) == "json" and "?" not in url


def url_problem(url: str, *, ping: bool = False) -> str:
    """Validates a contact's URL. Returns an error message with a suggested fix, or "" if the URL is valid.

    `ping` is True for a contact that is added with `--ping`, which needs an HTTP or HTTPS URL.
    """
    parts = _URL.fullmatch(url)
    if parts is None:
        return "not a URL; write it as SERVICE://…, such as ntfys://ntfy.sh/TOPIC"
    if not url.isprintable():
        return "the URL contains a newline or another control character; specify one URL on one line"
    scheme = parts["scheme"].lower()
    if ping and scheme not in PING_SCHEMES:
        return (
            "--ping needs an http:// or https:// URL; leave it out for a service that receives notifications"
        )
    unescaped = _unescaped_login_characters(scheme, parts["authority"], parts["rest"])
    if unescaped:
        escapes = " and ".join(
            f"{ESCAPES[char]} for {'a space' if char == ' ' else char}" for char in unescaped
        )
        return f"the user or password in the URL has a character that must be escaped; write {escapes}"
    if (ping or is_plain_json(url)) and not _has_host(url):
        return f"its URL is invalid; write it as {scheme}://HOST:PORT/PATH"
    if scheme == "tgram" and not _has_chat(parts["rest"]):
        return (
            "the Telegram URL has no chat id, so notifications go to whoever wrote to the bot last, or to nobody; "
            "write it as tgram://BOT_TOKEN/CHAT_ID"
        )
    return ""


def new_url_problem(url: str, *, ping: bool = False) -> str:
    """Validates a new contact's URL like `url_problem`, and also rejects ntfy's example topic, which anyone can read."""
    if _EXAMPLE_TOPIC.fullmatch(url):
        return (
            "TOPIC is a placeholder, and anyone could read the notifications there; subscribe to a random topic "
            f"and use that, such as ntfys://ntfy.sh/qd-{os.urandom(12).hex()}"
        )
    return url_problem(url, ping=ping)


def login_hint(url: str) -> str:
    """Returns advice on escaping if a URL's password seems to contain a `/`; otherwise an empty string.

    Such a URL can be syntactically valid, so the advice is meant for after a failed delivery.
    """
    parts = _URL.fullmatch(url)
    if parts is None or ":" not in parts["authority"] or "@" not in parts["rest"].partition("?")[0]:
        return ""
    if scheme_of(url) in _COLON_IN_TOKEN:
        return ""
    return "check the URL: in a password, write %2F for / and %40 for @"


def _unescaped_login_characters(scheme: str, authority: str, rest: str) -> list[str]:
    """Returns the characters in a URL's user or password that need percent-encoding."""
    login, at_sign, host = authority.rpartition("@")
    has_bad_port = ":" in _PORT.sub("", host).rpartition("]")[2]
    host_looks_like_login = has_bad_port or (not at_sign and host.endswith(":"))
    if "@" in rest and scheme not in _COLON_IN_TOKEN and host_looks_like_login:
        # A `/`, `?` or `#` in the password has ended the authority early. The login continues up to the next `@`.
        login = authority + rest.partition("@")[0]
    return [char for char in ESCAPES if char in login]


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
