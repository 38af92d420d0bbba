"""Rules for an `[[alert]]` of a spec, and the capabilities that a node needs to send the alert. Pure.

Every member can read the spec, so it must not contain secrets: it names contacts, whose URLs are stored
apart. Only URLs without a login are allowed in a spec.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

import msgspec

from agent.protocol.lists import LISTS
from agent.protocol.lists.alerts import CRITICAL, WARNING
from agent.protocol.ops.secret_args import NAME_PATTERN
from agent.spec.spec_file import AlertSpec, RouteSpec
from agent.text.quantities import duration_ms
from discovery.errors import LocalError
from discovery.text import clean
from discovery.time_units import WEEK_MS
lazy from agent.views.registry import LocatorError, parse_locator

SCHEMES = ("json", "xml", "form")
"""URL schemes that are allowed in a spec. The first one works without extra packages."""
VIEWS = ("fleet", "map", "meshes", *(name for name, spec in LISTS.items() if spec.for_alerts))
"""Views that alerts may use: their rows are states that last, or events that are reported once."""
SEARCH_WORDS = frozenset(
    {"contacts", "operators", "orders", "ports", "processes", "secrets", "specs", "timers"}
)
"""Views that a condition can't use. As its first word, such a name is a word to search for in the fleet."""
CONTACT = re.compile(NAME_PATTERN)
MAX_FOR_MS = WEEK_MS
MIN_AGAIN_MS = 1000
WARNING_BY_DEFAULT = frozenset(
    {"certificate expires", "check warning", "not watched", "unplanned reboot", "patch report"}
)


class ReceiverNeeds(NamedTuple):
    """Capabilities that a node needs to send an alert."""

    contacts: tuple[str, ...] = ()
    program: str = ""
    apprise: bool = False

    @property
    def text(self) -> str:
        """Returns a string that identifies these capabilities. Keep its format: its hash is used to elect a sender."""
        return "\0".join((*self.contacts, "", self.program, str(self.apprise)))


class Routing(msgspec.Struct, frozen=True):
    """The routes that decide which of a rule's contacts receive each alert."""

    routes: dict[int, RouteSpec]
    """The routes that apply to the rule, by their position in the spec, from 1."""
    always: list[str]
    """Contacts that get every alert of the rule at once."""
    unrouted: list[str]
    """The rule's `to` before routes were applied. These contacts are the fallback if no route notifies immediately."""


class AlertRule(msgspec.Struct, frozen=True, kw_only=True, rename={"for_": "for"}):
    """An active alert rule: an `[[alert]]` entry or a built-in alert, with its defaults applied."""

    name: str
    when: str
    for_: str | int | float = 0
    to: list[str] = []
    run: list[str] = []
    again: str | int | float | None = None
    builtin: bool = False
    """True for a built-in alert, also if the spec changes some of its keys."""
    has_own_to: bool = False
    """True if the spec sets `to`. Routes then don't apply to a built-in alert."""
    since_ms: int = 0
    """Unix time at which the rule took effect. Earlier events don't fire."""
    severity: str | None = None
    """The severity that the spec sets. Use `severity_of` for the effective value."""
    check_severities: dict[str, str] = {}
    """The severity of each check that sets one."""
    routing: Routing | None = None
    """Set if routes affect the rule. `to` then has every contact that may get one of the rule's alerts."""
    lacks_receiver: bool = False
    """True for a custom rule without `to` or `run` that no route names."""

    @property
    def has_default_routing(self) -> bool:
        """True if the rule has no receivers of its own, and so uses the contacts and routes of the built-in alerts."""
        return self.lacks_receiver or (self.builtin and not self.has_own_to)

    def as_declared(self) -> AlertRule:
        """Returns the rule as it was before the spec's alert routes and per-check severities were merged into it."""
        to = self.to if self.routing is None else self.routing.unrouted
        return msgspec.structs.replace(self, to=to, routing=None, check_severities={})

    def spec_keys(self) -> dict[str, object]:
        """Returns the rule as the keys and values of an equivalent `[[alert]]` entry."""
        keys = {"name": self.name, "when": self.when, "for": self.for_}
        if self.severity is not None:
            keys["severity"] = self.severity
        return {**keys, "to": self.to, "run": self.run, "again": self.again}


def severity_of(rule: AlertRule, checks: Iterable[str] = ()) -> str:
    """Returns the severity of an alert that `rule` raises.

    `checks` names the checks that the alert is about. Their highest severity is used if the rule is `check failed`, or
    has no severity itself.
    """
    rule_severity = rule.severity or (WARNING if rule.name in WARNING_BY_DEFAULT else None)
    # A check's severity rates its failure. A certificate with two weeks left is no more urgent on a critical check.
    if rule_severity is not None and rule.name != "check failed":
        return rule_severity
    default = rule_severity or CRITICAL
    severities = {rule.check_severities.get(check, default) for check in checks} or {default}
    return CRITICAL if CRITICAL in severities else WARNING


def is_url(to: str) -> bool:
    """Returns True if `to` is a URL, and False if it names a contact."""
    return "://" in to


def needs_of(alert: AlertRule) -> ReceiverNeeds:
    """Returns the contacts, program and Apprise support that a node needs to send a rule's notifications."""
    urls = [to for to in alert.to if is_url(to)]
    contacts = sorted({to for to in alert.to if not is_url(to)})
    needs_apprise = any(urlsplit(url).scheme != "json" for url in urls)
    return ReceiverNeeds(tuple(contacts), alert.run[0] if alert.run else "", needs_apprise)


def for_ms(alert: AlertRule) -> int:
    """Returns how long the rule's condition must keep matching before the alert is sent."""
    return duration_ms(alert.for_)


def reminder_ms(alert: AlertRule) -> int | None:
    """Returns the interval at which a firing alert is sent again, or None if it is sent only once."""
    return None if alert.again is None else duration_ms(alert.again)


def check_alert(alert: AlertSpec, *, when: bool) -> None:
    """Raises LocalError if an `[[alert]]` entry is invalid.

    Its condition is validated only if `when` is True, because that requires importing the modules of the list views.
    """
    if not alert.name or not alert.name.isprintable() or alert.name != alert.name.strip():
        advice = "use printable characters, without leading or trailing spaces"
        raise LocalError(f"alert: `name`: invalid name; {advice}")
    with _checking(alert, "for"):
        if alert.for_ is not None and duration_ms(alert.for_) > MAX_FOR_MS:
            raise LocalError("longer than a week; use a shorter duration")
    with _checking(alert, "again"):
        if alert.again is not None and duration_ms(alert.again) < MIN_AGAIN_MS:
            raise LocalError("less than a second; use a longer duration, or leave it out")
    with _checking(alert, "to"):
        for to in alert.to or ():
            check_receiver(to)
    with _checking(alert, "run"):
        if alert.run:
            program = alert.run[0]
            if not program or ("/" in program and not program.startswith("/")):
                advice = "use an absolute path, or only the program's name"
                raise LocalError(f"'{excerpt(program)}' is relative; {advice}")
    with _checking(alert, "when"):
        if when and alert.when is not None:
            _check_when(alert.when)


@contextmanager
def _checking(alert: AlertSpec, key: str) -> Iterator[None]:
    """Prefixes the message of an error in the `with` block with the alert's name and `key`."""
    try:
        yield
    except (LocalError, ValueError) as error:
        raise LocalError(f"alert {alert.name}: `{key}`: {error}") from error


def check_receiver(to: str) -> None:
    """Raises LocalError unless `to` is a contact's name, or a URL that a spec may contain."""
    if is_url(to):
        _check_receiver_url(to)
    elif not CONTACT.fullmatch(to):
        raise LocalError(
            f"'{excerpt(to)}' is not a contact; use one from `qd contacts`, or write json://HOST/PATH"
        )


def _check_receiver_url(url: str) -> None:
    """Raises LocalError if an alert's URL is malformed, has a disallowed scheme, or may contain credentials."""
    advice = "store the URL with `qd contacts add NAME URL`, and write NAME here"
    try:
        parts = urlsplit(url)
        # Reading `port` also validates it: it raises ValueError if the port isn't a valid number.
        has_login = "@" in parts.netloc or parts.port == 0
    except ValueError as error:
        raise LocalError(f"not a URL ({error}); write it as json://HOST:PORT/PATH") from error
    keys = {key.lower() for key, _ in parse_qsl(parts.query, keep_blank_values=True)}
    # Apprise sends `+Name=value` as a header, which may hold a token. `parse_qsl` decodes the `+` to a space.
    sets_header = any(key[:1] in (" ", "+") for key in keys)
    if has_login or keys & {"user", "pass", "password", "token"} or sets_header:
        raise LocalError(f"the URL contains a login, and every member can read the spec; {advice}")
    if parts.scheme not in SCHEMES:
        allowed = ", ".join(f"{scheme}://" for scheme in SCHEMES)
        raise LocalError(f"only {allowed} URLs are allowed in a spec; {advice}")
    if not parts.hostname or not url.isascii() or not url.isprintable() or " " in url:
        raise LocalError("incomplete URL; write it as json://HOST:PORT/PATH")


def _check_when(when: str) -> None:
    try:
        view = parse_locator(when).view
    except LocatorError as error:
        raise LocalError(f"{error.text}, at character {error.pos + 1}; see `qd view --help`") from error
    if view not in VIEWS:
        advice = f"use {', '.join(VIEWS[:-1])} or {VIEWS[-1]}"
        if view in SEARCH_WORDS:
            advice += f"; for nodes with this word write `fleet {view}`"
        raise LocalError(f"alerts can't use the view {view}; {advice}")


def with_view(text: str) -> str:
    """Returns an alert's or silence's condition, with the view name `fleet` added if it starts with one of SEARCH_WORDS."""
    return f"fleet {text}" if not SEARCH_WORDS.isdisjoint(text.split()[:1]) else text


def check_mesh(alerts: list[AlertSpec], mesh: str) -> None:
    """Raises LocalError if an alert's condition selects nodes outside `mesh`."""
    for alert in alerts:
        locator = parse_locator(with_view(alert.when or "fleet"))
        if locator.mesh not in (None, mesh) and locator.view != "meshes":
            advice = f"apply it to mesh {locator.mesh}, or leave @{locator.mesh} out"
            raise LocalError(f"alert {alert.name}: `when`: an alert sees only its own mesh; {advice}")


def excerpt(text: str, max_chars: int = 160) -> str:
    """Returns the start of a rejected value, for an error message."""
    return clean(text, escape=True)[:max_chars]
