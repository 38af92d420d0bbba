"""Validates the `[[route]]` entries of a spec."""

from collections.abc import Container, Iterator, Sequence
lazy from difflib import get_close_matches

from agent.spec.alert_rules import MAX_FOR_MS, check_receiver, excerpt, is_url
from agent.spec.builtin_alerts import BUILTIN, JOB_ALERT
from agent.spec.daily_hours import read_hours
from agent.spec.schedule import check_timezone
from agent.spec.selector import read_selector
from agent.spec.spec_file import AlertSpec, RouteSpec
from agent.spec.spec_lines import checking
from agent.text.quantities import duration_ms
from discovery.wording import span_text

MIN_AFTER_MS = 1000


def validate_route(route: RouteSpec, label: str, alerts: Sequence[AlertSpec]) -> None:
    """Raises InvalidKey for the first mistake in a `[[route]]` entry. `alerts` are those of the same spec."""
    with checking(label, "to"):
        for to in route.to:
            check_receiver(to)
    with checking(label, "on"):
        read_selector(route.on)
    with checking(label, "alerts"):
        for name in route.alerts or ():
            _check_alert_name(name, alerts)
    with checking(label, "timezone"):
        if route.timezone is not None:
            check_timezone(route.timezone)
    with checking(label, "hours"):
        if route.hours is not None:
            read_hours(route.hours, route.timezone or "UTC")
            if route.timezone is None:
                raise ValueError('needs a time zone; add one such as timezone = "Europe/Berlin"')
    with checking(label, "after"):
        if route.after is not None and not MIN_AFTER_MS <= duration_ms(route.after) <= MAX_FOR_MS:
            advice = 'write it as "15m", or leave it out to notify immediately'
            raise ValueError(f"not between a second and a week; {advice}")


def unknown_contact(routes: Sequence[RouteSpec], contacts: Container[str]) -> str:
    """Returns an error message if a route names a contact that isn't in `contacts`, or else an empty string."""
    for number, _, to in _unknown_contacts(routes, contacts):
        return (
            f"route {number}: `to`: the mesh has no contact {to} that receives notifications "
            "(a contact file doesn't count, because only its host could send); "
            f"run `qd contacts add {to} URL`, or use one from `qd contacts`"
        )
    return ""


def broken_routes(routes: Sequence[RouteSpec], contacts: Container[str]) -> list[str]:
    """Returns a warning for each contact that has been removed, but is still named by a route of the applied spec."""
    sentences = []
    for number, route, to in _unknown_contacts(routes, contacts):
        effect = (
            f"escalate to {to} after {span_text(duration_ms(route.after))}" if route.after else f"notify {to}"
        )
        sentences.append(
            f"route {number} can't {effect} without that contact; "
            f"change the route with `qd edit`, or run `qd contacts add {to} URL`"
        )
    return sentences


def _unknown_contacts(
    routes: Sequence[RouteSpec], contacts: Container[str]
) -> Iterator[tuple[int, RouteSpec, str]]:
    for number, route in enumerate(routes, 1):
        for to in route.to:
            if not is_url(to) and to not in contacts:
                yield number, route, to


def _check_alert_name(name: str, alerts: Sequence[AlertSpec]) -> None:
    known = [*BUILTIN, JOB_ALERT.name, *(alert.name for alert in alerts)]
    if name in known:
        return

    similar = get_close_matches(name, known, n=1)
    fix = f"did you mean {similar[0]!r}?" if similar else "use one from `qd alerts --rules`"
    raise ValueError(f"no alert '{excerpt(name)}'; {fix}")
