"""Validates the `[[check]]` entries of a spec, and returns their settings with the defaults applied. Pure."""

import ipaddress
import re
from collections.abc import Collection, Iterable
from typing import NoReturn
lazy import ssl

from agent.protocol.ops.check_kinds import CHECK_KINDS, HTTP_KEYS
from agent.protocol.ops.endpoint import (
    PARAMETER_MARK,
    check_header_name,
    is_header_value,
    is_parameter_name,
    parse_check_url,
)
from agent.spec.schedule import check_schedule, check_timezone
from agent.spec.selector import read_selector
from agent.spec.spec_file import CheckSpec
from agent.spec.spec_lines import InvalidKey, checking
from agent.text.quantities import duration_ms, duration_text
from discovery.time_units import HOUR_MS, MINUTE_MS

EVERY_MS = MINUTE_MS
EVERY_MIN_MS = 2_000
TIMEOUT_MS = 10_000
TIMEOUT_MIN_MS = 100
PERIOD_MIN_MS = 5_000
GRACE_MS = HOUR_MS
COUNT = 3
REDIRECTS = 5
FAILURES = 2
BODY_MAX_BYTES = HEADER_MAX_BYTES = 8192
PAUSE_MIN_MS = 1_000
SECRET_HEADERS = ("authorization", "cookie")
PROTOCOL_KEYS = tuple(dict.fromkeys(key for kind in CHECK_KINDS.values() for key in kind.keys))
"""The keys that only some URL schemes accept."""
URL_KEYS = tuple(dict.fromkeys((*HTTP_KEYS, "every", "timeout", "count", *PROTOCOL_KEYS, "failures")))
"""All keys of a check with a `url`, in the order in which misplaced keys are reported."""
HEARTBEAT_KEYS = ("grace", "timezone", "good", "token")
COMMAND_KEYS = ("user", "every", "timeout", "failures")
KEYS_OF_KIND = {"url": URL_KEYS, "heartbeat": HEARTBEAT_KEYS, "command": COMMAND_KEYS}
TOKEN = re.compile(rb"[\w-]{10,64}")
"""The required format of the secret that a heartbeat's `token` refers to."""
_HOST_NAME = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)


def every_ms(check: CheckSpec) -> int:
    return EVERY_MS if check.every is None else duration_ms(check.every)


def timeout_ms(check: CheckSpec) -> int:
    return min(TIMEOUT_MS, every_ms(check)) if check.timeout is None else duration_ms(check.timeout)


def grace_ms(check: CheckSpec) -> int:
    return GRACE_MS if check.grace is None else duration_ms(check.grace)


def good_statuses(check: CheckSpec) -> Collection[int]:
    """Returns the exit statuses that the check counts as success: its `good` setting, or by default only 0."""
    return check.good or (0,)


def http_statuses(check: CheckSpec) -> tuple[int, ...]:
    """Returns the check's `status` with its ranges expanded. Raises ValueError for an invalid range."""
    statuses: list[int] = []
    for status in check.status or ():
        if isinstance(status, int):
            statuses.append(status)
            continue
        bounds = re.fullmatch(r"([1-5][0-9][0-9])-([1-5][0-9][0-9])", status)
        if bounds is None or int(bounds[1]) > int(bounds[2]):
            raise ValueError(
                'not a list of HTTP statuses or ascending ranges; write status = ["200-299", 401]'
            )
        statuses += range(int(bounds[1]), int(bounds[2]) + 1)
    return tuple(dict.fromkeys(statuses))


def period_ms(check: CheckSpec) -> int | None:
    """Returns the interval at which a heartbeat check expects its job to run.

    Returns None if the check has a cron schedule instead, or isn't a heartbeat check.
    """
    text = check.heartbeat
    is_cron = isinstance(text, str) and (len(text.split()) > 1 or text.startswith("@"))
    if text is None or is_cron:
        return None
    return duration_ms(text)


def validate_check(check: CheckSpec, label: str) -> None:
    """Raises InvalidKey for the first mistake in a `[[check]]` entry."""
    kinds = non_default_keys(check, KEYS_OF_KIND)
    with checking(label, kinds[0] if kinds else "url"):
        if len(kinds) != 1:
            problem = f"conflicts with `{kinds[1]}`" if kinds else "missing"
            raise ValueError(f"{problem}; specify exactly one of url, heartbeat and command")
    with checking(label, "on"):
        if check.command and not check.on.strip():
            raise ValueError('missing; select the hosts that run the command, as in on = "tag.role=mail"')
        if check.token is not None and check.heartbeat is not None and check.on.strip():
            raise ValueError("a heartbeat with `token` belongs to no host; leave it out")
        read_selector(check.on)
    if check.pause is not None:
        with checking(label, "pause"):
            check_schedule(check.pause.schedule)
            _check_minimum(duration_ms(check.pause.for_), PAUSE_MIN_MS)
            if check.pause.timezone is not None:
                check_timezone(check.pause.timezone)
    for key in non_default_keys(check, (*URL_KEYS, *HEARTBEAT_KEYS, *COMMAND_KEYS)):
        if key not in KEYS_OF_KIND[kinds[0]]:
            fitting = " or ".join(f"`{kind}`" for kind, keys in KEYS_OF_KIND.items() if key in keys)
            _reject_key(label, key, f"only for a check with a {fitting}")

    if check.heartbeat is not None:
        _validate_heartbeat(check, label)
        return
    with checking(label, "every"):
        _check_minimum(every_ms(check), EVERY_MIN_MS)
    with checking(label, "timeout"):
        _check_minimum(timeout_ms(check), TIMEOUT_MIN_MS)
    if check.url is not None:
        _validate_url_check(check, check.url, label)
        return
    with checking(label, "command"):
        _check_command(check)


def _validate_heartbeat(check: CheckSpec, label: str) -> None:
    with checking(label, "heartbeat"):
        period = period_ms(check)
        if period is None:
            check_schedule(str(check.heartbeat))
        else:
            _check_minimum(period, PERIOD_MIN_MS)
    with checking(label, "grace"):
        grace_ms(check)
    if check.timezone is not None:
        with checking(label, "timezone"):
            check_timezone(check.timezone)


def _validate_url_check(check: CheckSpec, url: str, label: str) -> None:
    with checking(label, "url"):
        if re.match(r"(?i)https?://[^/?#]*@", url):
            raise ValueError(
                'leave out user and password, as every node could read them; write secrets = { Authorization = "login" }, '
                """and run: echo "Basic $(printf %s 'USER:PASSWORD' | base64 | tr -d '\\n')" | qd secrets set login"""
            )
        endpoint = parse_check_url(url)
    with checking(label, "status"):
        http_statuses(check)
    for key in non_default_keys(check, PROTOCOL_KEYS):
        if key not in endpoint.check_kind.keys:
            _reject_key(label, key, f"doesn't apply to {endpoint.scheme}://")
    with checking(label, "contains"):
        if endpoint.is_dns_query and check.contains is not None and not _is_ip_address(check.contains):
            raise ValueError("not an IP address; for dns:// use an address that the name resolves to")
    with checking(label, "tls_name"):
        if check.tls_name is not None and not _HOST_NAME.fullmatch(check.tls_name):
            raise ValueError('not an ASCII host name; write tls_name = "shop.example.org"')
    if check.ca is not None:
        with checking(label, "ca"):
            _check_ca(check.ca, verify=check.verify)

    with checking(label, "secrets"):
        for name in check.secrets:
            if name.startswith(PARAMETER_MARK) and not is_parameter_name(name[1:]):
                raise ValueError(f'{name[:40]!a} is not a valid query parameter; use one such as "?apikey"')
        _check_header_names([name for name in check.secrets if not name.startswith(PARAMETER_MARK)])
    with checking(label, "headers"):
        _check_headers(check)
    with checking(label, "body"):
        body_bytes = len((check.body or "").encode())
        if body_bytes > BODY_MAX_BYTES:
            raise ValueError(f"{body_bytes} bytes; the limit is {BODY_MAX_BYTES}")
    if check.method == "HEAD":
        for key in non_default_keys(check, ("contains", "absent", "body")):
            _reject_key(label, key, "with HEAD neither the request nor the response has a body")
    if check.absent is not None and check.absent in (check.contains or ""):
        _reject_key(label, "absent", "it is part of `contains`, so no response could pass")


def non_default_keys(check: CheckSpec, keys: Iterable[str]) -> list[str]:
    """Returns the subset of `keys` whose values in the check differ from their defaults."""
    defaults = CheckSpec(name=check.name)
    return [key for key in keys if getattr(check, key) != getattr(defaults, key)]


def _reject_key(label: str, key: str, reason: str) -> NoReturn:
    raise InvalidKey(f"{label}: `{key}`: {reason}; leave it out", key)


def _is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _check_command(check: CheckSpec) -> None:
    program = check.command[0] if check.command else ""
    if not program.strip():
        raise ValueError('the program is empty; write command = ["/path/to/program", "argument"]')
    if " -" in program or (" " in program and not program.startswith("/")):
        raise ValueError(
            'arguments are not split by a shell; write command = ["/path/to/program", "-w", "10"]'
        )
    if "/" in program and not program.startswith("/"):
        raise ValueError("the program has a relative path; use its absolute path on the hosts")


def _check_minimum(ms: int, minimum_ms: int) -> None:
    if ms < minimum_ms:
        raise ValueError(f"too short; use at least {duration_text(minimum_ms)}")


def _check_ca(ca: str, *, verify: bool) -> None:
    if not verify:
        raise ValueError("`verify = false` accepts any certificate; leave out one of the two")
    if ca.startswith("/") and ca.isprintable():
        return
    if "PRIVATE KEY" in ca:
        raise ValueError("this has a private key, which every host could read; keep only the certificate")

    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=ca)
    except ssl.SSLError, TypeError, ValueError:
        fix = 'paste the certificate from -----BEGIN CERTIFICATE----- on, or write ca = "/etc/ssl/own-ca.pem"'
        raise ValueError(f"neither a certificate nor an absolute path; {fix}") from None


def _check_headers(check: CheckSpec) -> None:
    _check_header_names(check.headers, allowed="host")
    for name, value in check.headers.items():
        if name.lower() in SECRET_HEADERS:
            fix = f'write secrets = {{ {name} = "NAME" }}, and `qd secrets set NAME`'
            raise ValueError(f"every node could read {name} here; {fix}")
        if name.lower() in map(str.lower, check.secrets):
            raise ValueError(f"{name} is also in `secrets`; keep one of them")
        if not is_header_value(value.encode()) or len(value.encode()) > HEADER_MAX_BYTES:
            raise ValueError(f"{name} can't be sent; use one line of at most {HEADER_MAX_BYTES} bytes")


def _check_header_names(names: Collection[str], allowed: str = "") -> None:
    for name in names:
        if not allowed or name.lower() != allowed:
            check_header_name(name)
    if len({name.lower() for name in names}) < len(names):
        raise ValueError("a header appears twice, in upper and lower case; keep one of them")
