"""Reads the endpoints of a Gatus configuration.

The keys and their effects are those of Gatus' `config/endpoint`, `config/maintenance` and `client/config.go`.
"""

import json
import operator
import re
from collections.abc import Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial

import msgspec

from agent.protocol.ops.probe_result import REDIRECTS_MAX
from agent.spec.schedule import normalize_schedule
from agent.text.passwords import masked_text
from agent.text.quantities import UNIT_MS, duration_text
from discovery.time_units import MINUTE_MS
from discovery.wording import some_names
from tui.model.importing.monitor import ALL_STATUSES, Monitor, Source, convert_row, read_each, url_authority
from tui.model.importing.variables import Variables, unfilled_names

type Flag = bool | str

LISTS = ("endpoints", "external-endpoints", "suites")
COMPARISONS = {
    "==": operator.eq,
    "!=": operator.ne,
    "<=": operator.le,
    ">=": operator.ge,
    ">": operator.gt,
    "<": operator.lt,
}
CERTIFICATE_ALERT_MS = 14 * UNIT_MS["d"]
DEFAULT_TIMEOUT_MS = 10_000
DEFAULT_INTERVAL_MS = MINUTE_MS
DEFAULT_THRESHOLD = 3
"""Gatus' default for `failure-threshold`."""
NOT_IMPORTED_NOTE = (
    "Gatus' alert providers, status page, labels and history aren't imported; "
    "add contacts with `qd contacts add`."
)
_DURATION = re.compile(r"(\d{1,12}(?:\.\d{1,9})?)(ms|s|m|h)")


class _Window(msgspec.Struct):
    enabled: Flag = True
    start: str = ""
    duration: str = "0s"
    timezone: str = "UTC"
    every: list[str] = []


class _Alert(msgspec.Struct, rename="kebab"):
    type: str = ""
    enabled: Flag = True
    failure_threshold: int | None = None


class _Query(msgspec.Struct, rename="kebab"):
    query_name: str
    query_type: str


class _Client(msgspec.Struct, rename="kebab"):
    insecure: Flag = False
    ignore_redirect: Flag = False
    timeout: str = "10s"
    network: str = "ip"


class _Endpoint(msgspec.Struct, rename="kebab"):
    """One monitor in a Gatus configuration, which Gatus calls an endpoint, an external endpoint or a suite."""

    name: str
    group: str = ""
    enabled: Flag = True
    url: str = ""
    method: str = "GET"
    body: str = ""
    graphql: Flag = False
    headers: dict[str, str | None] = {}
    interval: str = "1m"
    conditions: list[str] = []
    alerts: list[_Alert] = []
    maintenance_windows: list[_Window] = []
    dns: _Query | None = None
    client: dict[str, object] = {}
    token: str = ""
    heartbeat: dict[str, str] = {}


class _Config(msgspec.Struct, rename="kebab"):
    endpoints: list[object] = []
    external_endpoints: list[object] = []
    suites: list[object] = []
    maintenance: _Window | None = None
    alerting: dict[str, object] = {}
    remote: object = None


@dataclass
class _Requirements:
    """The HTTP statuses and the timeout that a Gatus endpoint accepts. Each of the endpoint's conditions may narrow them."""

    statuses: set[int]
    timeout_ms: int


def read_config(document: Mapping[str, object], environment: Mapping[str, str]) -> Source:
    """Returns the monitors of a Gatus configuration. Raises ValueError if its top-level structure is invalid."""
    variables = Variables(environment)
    config = convert_row(variables.fill(document), _Config)
    monitors = [
        *read_each(config.endpoints, _Endpoint, partial(_probe, config)),
        *read_each(config.external_endpoints, _Endpoint, partial(_heartbeat, config)),
        *read_each(config.suites, _Endpoint, _suite),
    ]
    notes = [NOT_IMPORTED_NOTE]
    if config.remote:
        notes.append("The endpoints of `remote` are in the files of those instances.")
    if variables.filled:
        notes.append(f"Variables filled in: {some_names(sorted(variables.filled), 20)}.")
    if variables.withheld:
        names = some_names(sorted(variables.withheld), 20)
        notes.append(
            f"Credentials kept out of the spec, which every node can read: {names}. Send them as headers."
        )
    return Source(monitors, notes)


def _monitor(endpoint: _Endpoint) -> Monitor:
    monitor = Monitor(f"{endpoint.group} {endpoint.name}".strip())
    if not _is_on(endpoint.enabled):
        monitor.obstacles.append("it is disabled in Gatus")
    return monitor


def _suite(suite: _Endpoint) -> Monitor:
    monitor = _monitor(suite)
    monitor.add_unsupported("run a suite")
    return monitor


def _heartbeat(config: _Config, endpoint: _Endpoint) -> Monitor:
    monitor = _monitor(endpoint)
    period_ms = _duration_ms(endpoint.heartbeat.get("interval") or "0s")
    if not period_ms:
        monitor.obstacles.append("it has no `heartbeat.interval`, which a heartbeat check requires")
        return monitor
    monitor.keys |= {"heartbeat": duration_text(period_ms), "grace": duration_text(min(period_ms, MINUTE_MS))}
    monitor.token = _literal(endpoint.token)
    monitor.notes.append("its job has to request /ping/TOKEN or /ping/TOKEN/fail in place of Gatus' address")
    threshold = _lowest_threshold(config, endpoint)
    if threshold is not None and threshold > 1:
        monitor.notes.append(
            f"Gatus alerts after {threshold} failures; here the first failed or missed run alerts. "
            "A longer `grace` allows for missed runs"
        )
    _read_windows(monitor, config, endpoint)
    return monitor


def _probe(config: _Config, endpoint: _Endpoint) -> Monitor:
    monitor = _monitor(endpoint)
    client = convert_row(endpoint.client, _Client)
    url = _require_literal(monitor, endpoint.url.strip(), "URL")
    scheme, _, address = ("dns", "", url) if endpoint.dns else url.partition("://")
    if not _read_url(monitor, url, scheme, address):
        return monitor
    requirements = _Requirements(set(ALL_STATUSES), _duration_ms(client.timeout) or DEFAULT_TIMEOUT_MS)
    for condition in endpoint.conditions:
        if not _read_condition(
            monitor, requirements, scheme, _require_literal(monitor, condition, "condition")
        ):
            monitor.add_unsupported(f"test `{masked_text(condition)}`")
    if endpoint.dns:
        server = url_authority(address.removesuffix(":53") if address.count(":") == 1 else address)
        monitor.set_lookup(server, endpoint.dns.query_name.removesuffix("."), endpoint.dns.query_type)
    _read_client_options(monitor, endpoint, client, scheme, requirements.statuses)
    monitor.set_times(_duration_ms(endpoint.interval) or DEFAULT_INTERVAL_MS, requirements.timeout_ms)
    threshold = _lowest_threshold(config, endpoint)
    if threshold is not None:
        monitor.set_failures(threshold)
    _read_windows(monitor, config, endpoint)
    return monitor


def _read_url(monitor: Monitor, url: str, scheme: str, address: str) -> bool:
    """Sets the check's URL, and returns False if the scheme isn't supported. The URL of a DNS check is set later."""
    if scheme in ("http", "https", "tcp", "tls"):
        monitor.keys["url"] = url.replace(" ", "%20")
    elif scheme == "icmp":
        monitor.keys["url"] = f"ping://{url_authority(address)}"
    elif scheme != "dns":
        monitor.obstacles.append(f"there is no check for {scheme}://" if address else "it has no usable URL")
        return False
    return True


def _read_client_options(
    monitor: Monitor, endpoint: _Endpoint, client: _Client, scheme: str, statuses: set[int]
) -> None:
    """Imports the TLS and HTTP settings, and records the client options that checks don't support."""
    if _is_on(client.insecure) and scheme in ("http", "https", "tls"):
        monitor.keys["verify"] = False
    if scheme in ("http", "https"):
        _read_request(monitor, endpoint)
        monitor.set_accepted_responses(statuses, 0 if _is_on(client.ignore_redirect) else REDIRECTS_MAX)
    elif endpoint.body:
        monitor.add_unsupported(f"send a body over {scheme}")

    for key, value in endpoint.client.items():
        if value and key not in _Client.__struct_encode_fields__:
            monitor.add_unsupported(f"use `client.{key}`")
    if client.network != "ip":
        monitor.add_unsupported(f"be restricted to {client.network}")


def _read_request(monitor: Monitor, endpoint: _Endpoint) -> None:
    body = _require_literal(monitor, endpoint.body, "body")
    placeholder = re.search(r"\[(ENDPOINT_(NAME|GROUP|URL)|RANDOM_STRING_\d+)\]", body)
    if placeholder:
        monitor.add_unsupported(f"fill in {placeholder[0]}")
    headers = {name: _literal(value or "") for name, value in endpoint.headers.items()}
    if _is_on(endpoint.graphql):
        body = json.dumps({"query": body})
        headers = {"Content-Type": "application/json", **headers}
    monitor.set_request(endpoint.method, body, headers)


def _read_condition(monitor: Monitor, requirements: _Requirements, scheme: str, condition: str) -> bool:
    """Translates one Gatus condition into settings of the check. Returns False if a check can't test it."""
    # A condition has the form `[STATUS] == 200`.
    comparison = next((comparison for comparison in COMPARISONS if f" {comparison} " in condition), "==")
    left, _, right = (part.strip() for part in condition.partition(f" {comparison} "))
    uses_http = scheme in ("http", "https")
    match left.upper(), comparison:
        case "[CONNECTED]", "==" | "!=":
            # Every check requires a connection, so only that expectation is supported. It needs no setting.
            return right == ("true" if comparison == "==" else "false")
        case "[DNS_RCODE]", "==":
            return right == "NOERROR"
        case "[STATUS]", _ if uses_http and (statuses := _statuses(comparison, right)):
            requirements.statuses &= statuses
        case "[RESPONSE_TIME]", "<" | "<=" if limit_ms := _limit_ms(right):
            requirements.timeout_ms = min(requirements.timeout_ms, limit_ms)
            monitor.notes.append(f"`{condition}` is now an upper limit for the `timeout` of each probe")
        case "[CERTIFICATE_EXPIRATION]", ">" | ">=" if 0 < _limit_ms(right) <= CERTIFICATE_ALERT_MS:
            monitor.notes.append(f"in place of `{condition}`, the alert `certificate expires` fires")
        case "[CERTIFICATE_EXPIRATION]", ">" | ">=" if _limit_ms(right):
            rule = f'when = "checks cert_left<{duration_text(_limit_ms(right))}"'
            monitor.notes.append(
                f"`certificate expires` fires only two weeks ahead; to keep `{condition}`, add an [[alert]] with {rule}"
            )
        case "[BODY]", "==" if scheme == "dns" and re.fullmatch(r"[0-9a-fA-F.:]+", right):
            # A check has only one `contains`, so a second condition with another address is unsupported.
            return monitor.keys.setdefault("contains", right) == right
        case "[BODY]", "==" | "!=" if uses_http and (text := re.fullmatch(r"pat\(\*([^*?\[\\]+)\*\)", right)):
            # `pat(*TEXT*)` is a substring test. As above, the first value for each setting wins.
            return monitor.keys.setdefault("contains" if comparison == "==" else "absent", text[1]) == text[1]
        case _:
            return False
    return True


def _statuses(comparison: str, value: str) -> set[int]:
    """Returns the HTTP status codes that satisfy a condition such as `< 300`; empty if it can't be parsed."""
    if re.fullmatch(r"[0-9]{1,4}", value):
        return {status for status in ALL_STATUSES if COMPARISONS[comparison](status, int(value))}
    match = re.fullmatch(r"any\(([0-9, ]+)\)|pat\(([0-9*?]{1,4})\)", value)
    if not match or comparison not in ("==", "!="):
        return set()
    patterns = set((match[1] or match[2]).replace(" ", "").split(","))
    matching = {status for status in ALL_STATUSES if any(fnmatchcase(str(status), each) for each in patterns)}
    return matching if comparison == "==" else set(ALL_STATUSES) - matching


def _lowest_threshold(config: _Config, endpoint: _Endpoint) -> int | None:
    return min(
        (_threshold(config, alert) for alert in endpoint.alerts if _is_on(alert.enabled)), default=None
    )


def _threshold(config: _Config, alert: _Alert) -> int:
    match config.alerting.get(alert.type):
        case {"default-alert": dict(default)} if not alert.failure_threshold:
            return convert_row(default, _Alert).failure_threshold or DEFAULT_THRESHOLD
    return alert.failure_threshold or DEFAULT_THRESHOLD


def _read_windows(monitor: Monitor, config: _Config, endpoint: _Endpoint) -> None:
    for window in (*endpoint.maintenance_windows, config.maintenance):
        if window is not None and _is_on(window.enabled):
            hour, _, minute = (part.removeprefix("0") for part in window.start.partition(":"))
            schedule = normalize_schedule(f"{minute or 0} {hour or 0} * * {','.join(window.every) or '*'}")
            monitor.add_pause(schedule, _duration_ms(window.duration), window.timezone)


def _literal(text: str) -> str | None:
    """Returns the text with `$$` unescaped; None if it still contains an environment variable."""
    return None if unfilled_names(text) else text.replace("$$", "$")


def _require_literal(monitor: Monitor, text: str, field_name: str) -> str:
    """Returns the text with `$$` replaced by `$`.

    If the text has an unresolved environment variable, returns it unchanged, and records that the monitor can't be
    imported.
    """
    literal = _literal(text)
    if literal is None:
        monitor.obstacles.append(_missing_variable(text, field_name))
        return text
    return literal


def _missing_variable(text: str, field_name: str) -> str:
    name = masked_text(unfilled_names(text)[0])
    if not name.isupper():
        name = "$…"  # this may be a part of a password that has a dollar sign
    return f"its {field_name} has a variable, {name}, that is unset or a credential; provide values with --env-file"


def _is_on(flag: Flag) -> bool:
    """Parses a boolean in any of its YAML spellings, such as `true`, `yes` or `on`."""
    word = str(flag).lower()
    if word not in ("true", "yes", "y", "on", "false", "no", "n", "off"):
        raise ValueError("one of its boolean options is neither true nor false")
    return word in ("true", "yes", "y", "on")


def _duration_ms(text: str) -> int:
    """Parses a duration in Go's syntax, such as `1h30m`, into milliseconds."""
    if unfilled_names(text):
        raise ValueError(_missing_variable(text, "duration"))
    if text != "0" and _DURATION.sub("", text):
        raise ValueError("one of its durations is not written as 30s, 5m or 1h30m")
    return round(sum(float(number) * UNIT_MS[unit] for number, unit in _DURATION.findall(text)))


def _limit_ms(text: str) -> int:
    """Parses the time limit of a Gatus condition, such as `48h` or `500` (milliseconds); 0 if it is invalid."""
    try:
        return _duration_ms(f"{text}ms" if text.isdecimal() else text)
    except ValueError:
        return 0
