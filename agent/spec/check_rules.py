"""Rules for a `[[check]]` of a spec, and its times with their defaults. Pure."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial

from agent.core.ops.endpoint import Endpoint, check_header_name, is_header_value, parse_check_url
from agent.core.quantities import duration_ms, duration_text
from agent.spec.schedule import check_schedule, check_timezone
from agent.spec.selector import read_selector
from agent.spec.spec_file import CheckSpec, Pause

EVERY_MS, EVERY_MIN_MS = 60_000, 2_000
TIMEOUT_MS, TIMEOUT_MIN_MS = 10_000, 100
PERIOD_MIN_MS = 5_000
GRACE_MS = 3_600_000
COUNT = 3
REDIRECTS = 5
FAILURES = 2
BODY_MAX_BYTES = HEADER_MAX_BYTES = 8192
PAUSE_MIN_MS = 1_000
SECRET_HEADERS = ("authorization", "cookie")
HTTP_KEYS = ("status", "secrets", "method", "body", "headers", "absent", "redirects")
URL_KEYS = ("contains", *HTTP_KEYS, "every", "timeout", "count", "verify", "failures")
HEARTBEAT_KEYS = ("grace", "timezone", "good", "token")
NEWER_KEYS = ("method", "body", "headers", "absent", "redirects", "failures", "pause", "good", "token")
"""Version 0.4.0 can't read a spec that has one of these."""
_KINDS_OF_KEY = {
    "contains": ("http", "https", "dns"),
    **dict.fromkeys(HTTP_KEYS, ("http", "https")),
    "verify": ("http", "https", "tls"),  # http may redirect to https
}
TOKEN = re.compile(rb"[\w-]{10,64}")
"""Value of the secret that a heartbeat's `token` names."""


def every_ms(check: CheckSpec) -> int:
    return EVERY_MS if check.every is None else duration_ms(check.every)


def timeout_ms(check: CheckSpec) -> int:
    return min(TIMEOUT_MS, every_ms(check)) if check.timeout is None else duration_ms(check.timeout)


def grace_ms(check: CheckSpec) -> int:
    return GRACE_MS if check.grace is None else duration_ms(check.grace)


def good_statuses(check: CheckSpec) -> Collection[int]:
    """Returns the exit statuses of a job that count as success."""
    return check.good or (0,)


def period_ms(check: CheckSpec) -> int | None:
    """Returns the time between two runs of a heartbeat; None if it has a schedule as in a crontab."""
    text = check.heartbeat
    if text is None or (isinstance(text, str) and (len(text.split()) > 1 or text.startswith("@"))):
        return None
    return duration_ms(text)


def check_rules(check: CheckSpec) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yields keys of a check, each with a function that raises ValueError or LocalError if its value is wrong."""
    yield "url", partial(_one_kind, check)
    yield "on", partial(_check_on, check)
    if check.pause is not None:
        yield "pause", partial(_check_pause, check.pause)
    for key in given_keys(check, URL_KEYS if check.url is None else HEARTBEAT_KEYS):
        yield (
            key,
            partial(_refuse, f"only for a check with {'a `url`' if check.url is None else '`heartbeat`'}"),
        )
    if check.url is None:
        yield "heartbeat", partial(_check_heartbeat, check)
        yield "grace", partial(grace_ms, check)
        if check.timezone is not None:
            yield "timezone", partial(check_timezone, check.timezone)
        return
    yield "url", partial(_check_url, check.url)
    yield "every", lambda: _at_least(every_ms(check), EVERY_MIN_MS)
    yield "timeout", lambda: _at_least(timeout_ms(check), TIMEOUT_MIN_MS)
    endpoint = parse_check_url(check.url)
    for key in given_keys(check, _KINDS_OF_KEY):
        if endpoint.scheme not in _KINDS_OF_KEY[key]:
            yield key, partial(_refuse, f"means nothing for {endpoint.scheme}://")
    yield "contains", partial(_check_contains, endpoint, check.contains)
    yield "secrets", partial(_check_names, check.secrets)
    yield "headers", partial(_check_headers, check)
    yield "body", partial(_check_body, check.body or "")
    for key in given_keys(check, ("contains", "absent", "body")) if check.method == "HEAD" else ():
        yield key, partial(_refuse, "with HEAD neither the request nor the answer has a body")
    if check.absent is not None and check.absent in (check.contains or ""):
        yield "absent", partial(_refuse, "it is part of `contains`, so no answer could be good")


def given_keys(check: CheckSpec, keys: Iterable[str]) -> list[str]:
    plain = CheckSpec(name=check.name)
    return [key for key in keys if getattr(check, key) != getattr(plain, key)]


def _refuse(why: str) -> None:
    raise ValueError(f"{why}; leave it out")


def _one_kind(check: CheckSpec) -> None:
    if (check.url is None) == (check.heartbeat is None):
        found = "missing" if check.url is None else "given beside `heartbeat`"
        raise ValueError(f"{found}; give exactly one of url and heartbeat")


def _at_least(ms: int, least_ms: int) -> None:
    if ms < least_ms:
        raise ValueError(f"too short; give {duration_text(least_ms)} at least")


def _check_url(url: str) -> None:
    if re.match(r"(?i)https?://[^/?#]*@", url):
        raise ValueError(
            'leave out user and password, as every node could read them; write secrets = { Authorization = "login" }, '
            """and run: echo "Basic $(printf %s 'USER:PASSWORD' | base64 | tr -d '\\n')" | qd secrets set login"""
        )
    parse_check_url(url)


def _check_on(check: CheckSpec) -> None:
    if check.token is not None and check.url is None and check.on.strip():
        _refuse("a heartbeat with `token` belongs to no host")
    read_selector(check.on)


def _check_pause(pause: Pause) -> None:
    check_schedule(pause.schedule)
    _at_least(duration_ms(pause.for_), PAUSE_MIN_MS)
    if pause.timezone is not None:
        check_timezone(pause.timezone)


def _check_body(body: str) -> None:
    if (size := len(body.encode())) > BODY_MAX_BYTES:
        raise ValueError(f"{size} bytes; give {BODY_MAX_BYTES} at most")


def _check_heartbeat(check: CheckSpec) -> None:
    if (period := period_ms(check)) is None:
        check_schedule(str(check.heartbeat))
    else:
        _at_least(period, PERIOD_MIN_MS)


def _check_contains(endpoint: Endpoint, contains: str | None) -> None:
    if endpoint.scheme == "dns" and contains is not None:
        try:
            ipaddress.ip_address(contains)
        except ValueError:
            raise ValueError("no address; for dns:// give one of the addresses of the name") from None


def _check_headers(check: CheckSpec) -> None:
    _check_names(check.headers, allowed="host")
    for name, value in check.headers.items():
        if name.lower() in SECRET_HEADERS:
            cure = f'write secrets = {{ {name} = "NAME" }}, and `qd secrets set NAME`'
            raise ValueError(f"every node could read {name} here; {cure}")
        if name.lower() in map(str.lower, check.secrets):
            raise ValueError(f"{name} is in `secrets`, too; keep one of them")
        if not is_header_value(value.encode()) or len(value.encode()) > HEADER_MAX_BYTES:
            raise ValueError(f"{name} can't be sent; give it one line of {HEADER_MAX_BYTES} bytes at most")


def _check_names(names: Collection[str], allowed: str = "") -> None:
    for name in names:
        if not allowed or name.lower() != allowed:
            check_header_name(name)
    if len({name.lower() for name in names}) < len(names):
        raise ValueError("a header appears twice, in upper and lower case; keep one of them")
