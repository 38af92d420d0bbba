"""Reads the monitors of Uptime Kuma 1.x and 2.x, from the rows of its database or from its JSON backup.

The fields and their effects are those of Kuma's `server/model/monitor.js`, `maintenance.js` and `server/monitor-types`.
"""

import base64
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.text.quantities import duration_text
from tui.model.importing.monitor import Monitor, Source, convert_row, read_each, url_authority

type Row = Mapping[str, object]
type Seconds = Annotated[float, Meta(ge=-1, le=1e10)]
type Count = Annotated[int, Meta(ge=0, le=1_000_000)]

HTTP_TYPES = ("http", "keyword", "json-query", "real-browser")
_SERVICE_ADVICE = (
    "on a host with an agent fires `service failed` when it crashes, but not when it is stopped or paused; "
    "for that, check its port: `qd suggest` prints the entry"
)
UNSUPPORTED_TYPE_REASONS = {
    **dict.fromkeys(
        ("postgres", "mysql", "sqlserver", "mongodb", "redis", "mqtt", "smtp"),
        "its protocol isn't supported; a tcp://HOST:PORT check can test the port",
    ),
    "group": "it is a group; its monitors become separate checks",
    "docker": f"a container {_SERVICE_ADVICE}",
    "system-service": f"a service {_SERVICE_ADVICE}",
}
CONTENT_TYPES = {
    "json": "application/json",
    "form": "application/x-www-form-urlencoded",
    "xml": "text/xml; charset=utf-8",
}
ACCEPT = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"
"""The header that Kuma sends like a browser, without its types for images and signed exchanges."""
_JSON_PART = re.compile(r'"[:,]|[:,]"')
DEFAULT_PING_BYTES = 56
GRACE_MIN_S = 60
EXTRA_DELAY_MAX_S = 300
"""Maximum time by which an imported check's retries may delay its alert, compared with Kuma."""
NOT_IMPORTED_NOTE = (
    "Kuma's notifications, status pages, tags, descriptions and history aren't imported; "
    "add contacts with `qd contacts add`. Certificates alert two weeks before they expire."
)


class _Row(msgspec.Struct, rename=lambda name: name.replace("_", "")):
    """An Uptime Kuma monitor. The database's key `ignore_tls` and a backup's `ignoreTls` are both read as `ignoretls`."""

    type: str
    id: int | None = None
    name: str = ""
    parent: int | None = None
    active: bool = True
    upside_down: bool = False
    interval: Seconds = 60
    timeout: Seconds = 0
    max_retries: Count = 0
    retry_interval: Seconds = 0
    resend_interval: Count = 0
    url: str = ""
    hostname: str = ""
    port: int | None = None
    method: str = "GET"
    body: str = ""
    http_body_encoding: str = "json"
    headers: str = "{}"
    keyword: str = ""
    invert_keyword: bool = False
    ignore_tls: bool = False
    max_redirects: Count = 10
    accepted_statuscodes: list[str | int] | None = None
    accepted_statuscodes_json: str = '["200-299"]'
    auth_method: str = ""
    basic_auth_user: str = ""
    basic_auth_pass: str = ""
    bearer_token: str = ""
    proxy_id: int | None = None
    cache_bust: bool = False
    ip_family: str = ""
    expiry_notification: bool = False
    domain_expiry_notification: bool = False
    smtp_security: str = ""
    expected_tls_alert: str = "none"
    packet_size: int = DEFAULT_PING_BYTES
    dns_resolve_type: str = "A"
    dns_resolve_server: str = ""
    conditions: str | list[object] = "[]"
    push_token: str | None = None


class _Window(msgspec.Struct):
    """A Kuma maintenance window (a row of the table `maintenance`), paired with one of the monitors that it covers."""

    monitor_id: int
    title: str = ""
    active: bool = True
    strategy: str = "single"
    cron: str = ""
    duration: Seconds = 0
    timezone: str = "SAME_AS_SERVER"
    interval_day: int = 1
    end_date: str = ""


@dataclass(frozen=True)
class Database:
    """The rows of a `kuma.db` that the import needs."""

    monitors: Sequence[Row]
    windows: Sequence[Row]
    """Rows of `maintenance`, each with a `monitor_id`."""
    timezone: str
    """The time zone of the server."""


def read_backup(monitors: Sequence[object]) -> Source:
    """Reads the `monitorList` of a JSON backup."""
    backup_note = "A backup has no maintenance windows; kuma.db has them."
    return Source(_monitors(monitors, [], "UTC"), [NOT_IMPORTED_NOTE, backup_note])


def read_database(database: Database) -> Source:
    windows = []
    notes = [NOT_IMPORTED_NOTE]
    for row in database.windows:
        try:
            windows.append(convert_row(row, _Window))
        except ValueError as error:
            notes.append(f"A maintenance window can't be read: {error}")
    return Source(_monitors(database.monitors, windows, database.timezone), list(dict.fromkeys(notes)))


def _monitors(raw_rows: Sequence[object], windows: Sequence[_Window], timezone: str) -> list[Monitor]:
    rows = [_normalize_keys(row) if isinstance(row, dict) else row for row in raw_rows]
    groups = {}
    for row in rows:
        with suppress(ValueError):  # `read_each` reports it
            group = convert_row(row, _Row)
            if group.type == "group":
                groups[group.id] = group
    return read_each(rows, _Row, partial(_monitor, groups, windows, timezone))


def _normalize_keys(row: Row) -> Row:
    # Before Kuma had `auth_method`, every login was a basic one.
    return {"authmethod": "basic"} | {str(key).lower().replace("_", ""): value for key, value in row.items()}


def _monitor(
    groups: Mapping[int | None, _Row], windows: Sequence[_Window], timezone: str, row: _Row
) -> Monitor:
    """Converts a Kuma monitor, including the pause and the maintenance `windows` that it inherits from its groups.

    The result's `obstacles` prevent its import, while its `notes` only describe differences from Kuma.
    """
    monitor = Monitor(row.name or row.hostname or row.url or row.type)
    if row.type == "push":
        _read_push(monitor, row)
    else:
        _read_probe(monitor, row)
    lineage = {each.id: each for each in _lineage(row, groups)}
    if not all(each.active for each in lineage.values()):
        monitor.obstacles.append("it is paused in Kuma")
    if row.upside_down:
        monitor.obstacles.append("it is upside down: Kuma expects it to fail")
    if row.resend_interval:
        monitor.notes.append(
            "Kuma repeats its notification; for that, set `again` on the alert `check failed`"
        )
    if row.domain_expiry_notification:
        monitor.notes.append("the expiry of its domain is not monitored")
    for window in windows:
        if window.active and window.monitor_id in lineage:
            _read_window(monitor, window, timezone)
    return monitor


def _lineage(row: _Row, groups: Mapping[int | None, _Row]) -> Iterator[_Row]:
    """Yields a monitor and then its ancestor groups. A group's pause or maintenance also applies to the monitor."""
    seen = {row.id}
    yield row
    while row.parent in groups and row.parent not in seen:
        row = groups[row.parent]
        seen.add(row.id)
        yield row


def _read_window(monitor: Monitor, window: _Window, server_zone: str) -> None:
    skips_days = window.strategy == "recurring-interval" and window.interval_day != 1
    if window.strategy == "manual":
        monitor.obstacles.append(f"it is paused in Kuma by the maintenance {window.title!r}")
    elif window.strategy == "single" or window.end_date or skips_days or not window.cron:
        monitor.notes.append(
            f"its maintenance {window.title!r} is not imported: a `pause` follows a cron schedule and has no end date"
        )
    else:
        zone = window.timezone
        if zone == "SAME_AS_SERVER":
            zone = server_zone
            monitor.notes.append(
                f"its maintenance is in Kuma's own time zone, assumed to be {zone}; if Kuma runs with another `TZ`, use that"
            )
        monitor.add_pause(" ".join(window.cron.split()), round(window.duration * 1000), zone)


def _read_push(monitor: Monitor, row: _Row) -> None:
    grace_s = row.max_retries * (row.retry_interval or row.interval)
    if grace_s <= 0:
        grace_s = min(row.interval, GRACE_MIN_S)
        monitor.notes.append(f"a report may be {grace_s:g} s late; Kuma allows one second")
    monitor.keys["heartbeat"] = duration_text(round(row.interval * 1000))
    monitor.keys["grace"] = duration_text(round(grace_s * 1000))
    monitor.token = row.push_token
    if row.max_retries:
        monitor.notes.append("its retries are now its `grace`; a report of `down` alerts immediately")


def _read_probe(monitor: Monitor, row: _Row) -> None:
    timeout_ms = None
    if row.type in HTTP_TYPES:
        _read_http(monitor, row)
        timeout_ms = round(1000 * (row.timeout if 0 < row.timeout <= row.interval else 0.8 * row.interval))
    elif row.type == "port":
        _read_port(monitor, row)
    elif row.type == "ping":
        monitor.keys["url"] = f"ping://{url_authority(row.hostname)}"
        if row.packet_size != DEFAULT_PING_BYTES:
            monitor.notes.append(f"its packet size of {row.packet_size} bytes is not imported")
    elif row.type == "dns":
        _read_dns(monitor, row)
    else:
        monitor.obstacles.append(
            UNSUPPORTED_TYPE_REASONS.get(row.type, f"there is no check of the type {row.type}")
        )
        return
    monitor.set_times(round(row.interval * 1000), timeout_ms)
    _read_retries(monitor, row)
    if row.ip_family:
        monitor.add_unsupported(f"be restricted to {row.ip_family}")


def _read_retries(monitor: Monitor, row: _Row) -> None:
    """Sets the number of failures before an alert.

    A check retries only at its normal interval. If Kuma retried much faster, the check gets fewer retries.
    """
    retries = row.max_retries
    retry_s = row.retry_interval or row.interval
    if retries and retry_s != row.interval and row.interval > 0:
        retries = min(retries, int((retries * retry_s + EXTRA_DELAY_MAX_S) // row.interval))
        monitor.notes.append(
            f"a check retries only at its interval: it alerts {retries * row.interval:g} s after the first failure, "
            f"Kuma after {row.max_retries * retry_s:g} s"
        )
    monitor.set_failures(retries + 1)


def _read_keyword(monitor: Monitor, row: _Row) -> None:
    monitor.keys["absent" if row.invert_keyword else "contains"] = row.keyword
    if _JSON_PART.search(row.keyword):
        # Whitespace in the response makes `contains` fail visibly, but makes `absent` pass unnoticed.
        remarks = monitor.obstacles if row.invert_keyword else monitor.notes
        remarks.append(
            "Kuma strips whitespace from JSON before it searches; write the keyword as the site sends it"
        )


def _read_http(monitor: Monitor, row: _Row) -> None:
    """Copies the settings of a Kuma HTTP monitor into `monitor`, and records the features that checks lack."""
    monitor.keys["url"] = row.url.strip().replace(" ", "%20")
    if row.type == "keyword" and row.keyword:
        _read_keyword(monitor, row)
    elif row.type == "json-query":
        monitor.add_unsupported("evaluate a JSON query")
    elif row.type == "real-browser":
        monitor.add_unsupported("load the page in a browser")
    if row.ignore_tls:
        monitor.keys["verify"] = False
    if row.proxy_id:
        monitor.add_unsupported("use a proxy")
    if row.cache_bust:
        monitor.add_unsupported("add a cache-busting parameter")
    body = row.body if row.body.strip() else ""
    headers = _request_headers(monitor, row, body)
    monitor.set_request(row.method, body, headers)
    monitor.set_accepted_responses(_statuses(row), row.max_redirects)
    # Node.js takes the TLS server name from the Host header.
    host_header = {name.lower(): value for name, value in headers.items()}.get("host", "")
    # A value in brackets is an IPv6 address, and not a name.
    if host_header and not host_header.startswith("[") and row.url.strip().lower().startswith("https:"):
        monitor.keys["tls_name"] = host_header.partition(":")[0]


def _request_headers(monitor: Monitor, row: _Row, body: str) -> dict[str, str]:
    """Returns the headers that Kuma sends. The monitor's custom headers override Kuma's defaults."""
    headers = {"Content-Type": CONTENT_TYPES.get(row.http_body_encoding, "text/plain")} if body else {}
    headers["Accept"] = ACCEPT
    headers |= _authorization_header(monitor, row)
    custom_headers = _parse_json_field(
        row.headers.strip() or "{}", dict[str, str | int | float | bool], "headers"
    )
    for name, value in custom_headers.items():
        headers[name] = value if isinstance(value, str) else json.dumps(value)
    return headers


def _authorization_header(monitor: Monitor, row: _Row) -> dict[str, str]:
    """Returns the `Authorization` header that Kuma sends for this monitor; empty if it sends none."""
    login = f"{row.basic_auth_user}:{row.basic_auth_pass}".encode(errors="replace")
    if row.auth_method == "bearer":
        return {"Authorization": f"Bearer {row.bearer_token}"}
    if row.auth_method == "basic":
        return {"Authorization": f"Basic {base64.b64encode(login).decode()}"} if login != b":" else {}
    if row.auth_method not in ("", "null"):
        monitor.add_unsupported(f"authenticate with {row.auth_method}")
    elif login != b":":
        monitor.notes.append("its stored login is not imported, because Kuma doesn't send it either")
    return {}


def _statuses(row: _Row) -> set[int]:
    ranges = row.accepted_statuscodes or _parse_json_field(
        row.accepted_statuscodes_json, list[str | int], "statuses"
    )
    statuses: set[int] = set()
    for text in set(ranges):
        match = re.fullmatch(r"([1-5]\d\d)(?:-(\d{3}))?", str(text))
        if not match:
            raise ValueError("one of its accepted statuses is not an HTTP status")
        first, last = match.groups()
        statuses.update(range(int(first), min(int(last or first), 599) + 1))
    return statuses


def _read_port(monitor: Monitor, row: _Row) -> None:
    security = row.smtp_security if row.expiry_notification else ""
    scheme = "tls" if security == "secure" else "tcp"
    monitor.keys["url"] = f"{scheme}://{url_authority(row.hostname, row.port)}"
    if security == "starttls":
        monitor.add_unsupported("read a certificate over STARTTLS")
    if row.expected_tls_alert != "none":
        monitor.add_unsupported("expect a TLS alert")


def _read_dns(monitor: Monitor, row: _Row) -> None:
    conditions = row.conditions
    if isinstance(conditions, str):
        conditions = _parse_json_field(conditions, list[object], "conditions")
    match conditions:
        case []:
            pass
        case [{"variable": "record", "operator": "equals", "value": str(address)}]:
            monitor.keys["contains"] = address
        case _:
            monitor.add_unsupported("test its conditions")
    server, *others = row.dns_resolve_server.split(",")
    if others:
        monitor.notes.append("only the first of its DNS servers is queried")
    port = None if row.port == 53 or not server else row.port
    monitor.set_lookup(url_authority(server, port), row.hostname.strip(), row.dns_resolve_type)


def _parse_json_field[T](text: str, expected_type: type[T], field_name: str) -> T:
    try:
        return msgspec.json.decode(text, type=expected_type)
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        raise ValueError(f"its {field_name} are not in Kuma's JSON format") from error
