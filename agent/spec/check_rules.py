"""Rules for a `[[check]]` of a spec, and its times with their defaults. Pure."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial

from agent.core.ops.endpoint import Endpoint, check_header_name, is_header_value, parse_check_url
from agent.core.quantities import duration_ms, duration_text
from agent.spec.compat import KEYS_SINCE_0_6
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
URL_KEYS = ("contains", *HTTP_KEYS, "every", "timeout", "count", "verify", "tls_name", "failures")
HEARTBEAT_KEYS = ("grace", "timezone", "good", "token")
COMMAND_KEYS = ("user", "every", "timeout", "failures")
KEYS_OF_KIND = {"url": URL_KEYS, "heartbeat": HEARTBEAT_KEYS, "command": COMMAND_KEYS}
NEWER_KEYS = ("method", "body", "headers", "absent", "redirects", "failures", "pause", "good", "token")
"""Version 0.4.0 can't read a spec that has one of these."""
_KINDS_OF_KEY = {
    "contains": ("http", "https", "dns"),
    **dict.fromkeys(HTTP_KEYS, ("http", "https")),
    "verify": ("http", "https", "tls"),  # http may redirect to https
    "tls_name": ("https", "tls"),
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


def http_statuses(check: CheckSpec) -> tuple[int, ...]:
    """Returns the check's `status` with its ranges expanded. Raises ValueError for an invalid range."""
    statuses: list[int] = []
    for given in check.status or ():
        if isinstance(given, int):
            statuses.append(given)
            continue
        bounds = re.fullmatch(r"([1-5][0-9][0-9])-([1-5][0-9][0-9])", given)
        if bounds is None or int(bounds[1]) > int(bounds[2]):
            raise ValueError(
                'not a list of HTTP statuses or ascending ranges; write status = ["200-299", 401]'
            )
        statuses += range(int(bounds[1]), int(bounds[2]) + 1)
    return tuple(dict.fromkeys(statuses))


def needs_0_6(check: CheckSpec) -> bool:
    """Returns True if version 0.5.0 can't read the check."""
    has_range = any(isinstance(status, str) for status in check.status or ())
    return has_range or bool(given_keys(check, KEYS_SINCE_0_6["check"]))


def period_ms(check: CheckSpec) -> int | None:
    """Returns the time between two runs of a heartbeat; None if it has a schedule as in a crontab."""
    text = check.heartbeat
    if text is None or (isinstance(text, str) and (len(text.split()) > 1 or text.startswith("@"))):
        return None
    return duration_ms(text)


def check_rules(check: CheckSpec) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yields keys of a check, each with a function that raises ValueError or LocalError if its value is wrong."""
    yield next(iter(given_keys(check, KEYS_OF_KIND)), "url"), partial(_one_kind, check)
    yield "on", partial(_check_on, check)
    if check.pause is not None:
        yield "pause", partial(_check_pause, check.pause)
    for key in given_keys(check, (*URL_KEYS, *HEARTBEAT_KEYS, *COMMAND_KEYS)):
        yield key, partial(_check_kind_has, check, key)
    if check.heartbeat is not None:
        yield "heartbeat", partial(_check_heartbeat, check)
        yield "grace", partial(grace_ms, check)
        if check.timezone is not None:
            yield "timezone", partial(check_timezone, check.timezone)
        return
    yield "every", lambda: _at_least(every_ms(check), EVERY_MIN_MS)
    yield "timeout", lambda: _at_least(timeout_ms(check), TIMEOUT_MIN_MS)
    if check.url is None:
        yield "command", partial(_check_command, check)
        return
    yield "url", partial(_check_url, check.url)
    yield "status", partial(http_statuses, check)
    endpoint = parse_check_url(check.url)
    for key in given_keys(check, _KINDS_OF_KEY):
        if endpoint.scheme not in _KINDS_OF_KEY[key]:
            yield key, partial(_refuse, f"doesn't apply to {endpoint.scheme}://")
    yield "contains", partial(_check_contains, endpoint, check.contains)
    yield "tls_name", partial(_check_tls_name, check.tls_name)
    yield "secrets", partial(_check_names, check.secrets)
    yield "headers", partial(_check_headers, check)
    yield "body", partial(_check_body, check.body or "")
    for key in given_keys(check, ("contains", "absent", "body")) if check.method == "HEAD" else ():
        yield key, partial(_refuse, "with HEAD neither the request nor the response has a body")
    if check.absent is not None and check.absent in (check.contains or ""):
        yield "absent", partial(_refuse, "it is part of `contains`, so no response could pass")


def given_keys(check: CheckSpec, keys: Iterable[str]) -> list[str]:
    plain = CheckSpec(name=check.name)
    return [key for key in keys if getattr(check, key) != getattr(plain, key)]


def _refuse(why: str) -> None:
    raise ValueError(f"{why}; leave it out")


def _one_kind(check: CheckSpec) -> None:
    kinds = given_keys(check, KEYS_OF_KIND)
    if len(kinds) != 1:
        found = f"conflicts with `{kinds[1]}`" if kinds else "missing"
        raise ValueError(f"{found}; specify exactly one of url, heartbeat and command")


def _check_kind_has(check: CheckSpec, key: str) -> None:
    kinds = [kind for kind, keys in KEYS_OF_KIND.items() if key in keys]
    if not given_keys(check, kinds):
        _refuse("only for a check with a " + " or ".join(f"`{kind}`" for kind in kinds))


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


def _at_least(ms: int, least_ms: int) -> None:
    if ms < least_ms:
        raise ValueError(f"too short; use at least {duration_text(least_ms)}")


def _check_url(url: str) -> None:
    if re.match(r"(?i)https?://[^/?#]*@", url):
        raise ValueError(
            'leave out user and password, as every node could read them; write secrets = { Authorization = "login" }, '
            """and run: echo "Basic $(printf %s 'USER:PASSWORD' | base64 | tr -d '\\n')" | qd secrets set login"""
        )
    parse_check_url(url)


def _check_on(check: CheckSpec) -> None:
    if check.command and not check.on.strip():
        raise ValueError('missing; select the hosts that run the command, as in on = "tag.role=mail"')
    if check.token is not None and check.heartbeat is not None and check.on.strip():
        _refuse("a heartbeat with `token` belongs to no host")
    read_selector(check.on)


def _check_pause(pause: Pause) -> None:
    check_schedule(pause.schedule)
    _at_least(duration_ms(pause.for_), PAUSE_MIN_MS)
    if pause.timezone is not None:
        check_timezone(pause.timezone)


def _check_tls_name(name: str | None) -> None:
    if name is not None and not re.fullmatch(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", name, re.ASCII):
        raise ValueError('not an ASCII host name; write tls_name = "shop.example.org"')


def _check_body(body: str) -> None:
    if (size := len(body.encode())) > BODY_MAX_BYTES:
        raise ValueError(f"{size} bytes; the limit is {BODY_MAX_BYTES}")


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
            raise ValueError(
                "not an IP address; for dns:// use an address that the name resolves to"
            ) from None


def _check_headers(check: CheckSpec) -> None:
    _check_names(check.headers, allowed="host")
    for name, value in check.headers.items():
        if name.lower() in SECRET_HEADERS:
            cure = f'write secrets = {{ {name} = "NAME" }}, and `qd secrets set NAME`'
            raise ValueError(f"every node could read {name} here; {cure}")
        if name.lower() in map(str.lower, check.secrets):
            raise ValueError(f"{name} is also in `secrets`; keep one of them")
        if not is_header_value(value.encode()) or len(value.encode()) > HEADER_MAX_BYTES:
            raise ValueError(f"{name} can't be sent; use one line of at most {HEADER_MAX_BYTES} bytes")


def _check_names(names: Collection[str], allowed: str = "") -> None:
    for name in names:
        if not allowed or name.lower() != allowed:
            check_header_name(name)
    if len({name.lower() for name in names}) < len(names):
        raise ValueError("a header appears twice, in upper and lower case; keep one of them")
