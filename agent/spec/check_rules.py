"""Rules for a `[[check]]` of a spec, and its times with their defaults. Pure."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial

from agent.core.ops.endpoint import Endpoint, check_header_name, parse_check_url
from agent.core.quantities import duration_ms, duration_text
from agent.spec.schedule import check_schedule, check_timezone
from agent.spec.selector import Matched, read_selector
from agent.spec.spec_file import CheckSpec

EVERY_MS, EVERY_MIN_MS = 60_000, 2_000
TIMEOUT_MS, TIMEOUT_MIN_MS = 10_000, 100
PERIOD_MIN_MS = 5_000
GRACE_MS = 3_600_000
COUNT = 3
URL_KEYS = ("contains", "status", "every", "timeout", "count", "secrets", "verify")
HEARTBEAT_KEYS = ("grace", "timezone")
_KINDS_OF_KEY = {
    "contains": ("http", "https", "dns"),
    "status": ("http", "https"),
    "secrets": ("http", "https"),
    "verify": ("http", "https", "tls"),  # http may redirect to https
}


def every_ms(check: CheckSpec) -> int:
    return EVERY_MS if check.every is None else duration_ms(check.every)


def timeout_ms(check: CheckSpec) -> int:
    return min(TIMEOUT_MS, every_ms(check)) if check.timeout is None else duration_ms(check.timeout)


def grace_ms(check: CheckSpec) -> int:
    return GRACE_MS if check.grace is None else duration_ms(check.grace)


def period_ms(check: CheckSpec) -> int | None:
    """Returns the time between two runs of a heartbeat; None if it has a schedule as in a crontab."""
    text = check.heartbeat
    if text is None or (isinstance(text, str) and (len(text.split()) > 1 or text.startswith("@"))):
        return None
    return duration_ms(text)


def check_rules(check: CheckSpec) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yields keys of a check, each with a function that raises ValueError or LocalError if its value is wrong."""
    yield "url", partial(_one_kind, check)
    yield "on", partial(read_selector, check.on)
    for key in _given(check, URL_KEYS if check.url is None else HEARTBEAT_KEYS):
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
    yield "url", partial(parse_check_url, check.url)
    yield "every", lambda: _at_least(every_ms(check), EVERY_MIN_MS)
    yield "timeout", lambda: _at_least(timeout_ms(check), TIMEOUT_MIN_MS)
    endpoint = parse_check_url(check.url)
    for key in _given(check, _KINDS_OF_KEY):
        if endpoint.scheme not in _KINDS_OF_KEY[key]:
            yield key, partial(_refuse, f"means nothing for {endpoint.scheme}://")
    yield "contains", partial(_check_contains, endpoint, check.contains)
    yield "secrets", partial(_check_headers, check.secrets)


def _given(check: CheckSpec, keys: Iterable[str]) -> list[str]:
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


def _check_headers(names: Collection[str]) -> None:
    for name in names:
        check_header_name(name)
    if len({name.lower() for name in names}) < len(names):
        raise ValueError("a header appears twice, in upper and lower case; keep one of them")


def check_warnings(checks: Iterable[CheckSpec], nodes: Collection[Matched] = ()) -> Iterator[str]:
    """Yields a sentence for each check that none of these nodes may do, or whose secrets others could read on their way."""
    for check in checks:
        if nodes and check.on.strip() and not any(map(read_selector(check.on).matches, nodes)):
            yield f'check {check.name}: no host matches on = "{check.on}"; `qd nodes` lists them'
        if not check.secrets or check.url is None:
            continue
        if not parse_check_url(check.url).uses_tls:
            yield f"check {check.name}: its `secrets` are sent unencrypted over http://; use https://"
        elif not check.verify:
            yield f"check {check.name}: with `verify = false` its `secrets` go to any server that answers at that address"
