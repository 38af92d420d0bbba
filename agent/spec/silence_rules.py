"""Validates the `[[silence]]` entries of a spec, and describes them for `qd apply`."""

from collections.abc import Collection

from agent.spec.alert_rules import excerpt
from agent.spec.schedule import check_schedule, check_timezone, local_text, next_time
from agent.spec.selector import SelectableNode, read_selector, require_selector
from agent.spec.spec_file import SilenceSpec
from agent.spec.spec_lines import checking
from agent.text.quantities import duration_ms
from discovery.time_units import WEEK_MS
from discovery.wording import some_names

WINDOW_MAX_MS = WEEK_MS
WINDOWS_EXAMINED = 2000
"""Number of consecutive windows among which a gap is searched."""


def validate_silence(entry: SilenceSpec, label: str) -> None:
    """Raises InvalidKey for the first mistake in a `[[silence]]` entry."""
    with checking(label, "on"):
        require_selector(entry.on)
    with checking(label, "schedule"):
        check_schedule(entry.schedule)
    with checking(label, "for"):
        window_ms(entry)
    with checking(label, "timezone"):
        check_timezone(entry.timezone)


def window_ms(entry: SilenceSpec) -> int:
    """Returns the length of the entry's windows. Raises ValueError."""
    length_ms = duration_ms(entry.for_, WINDOW_MAX_MS)
    if length_ms < 1000:
        raise ValueError('too short; use a duration such as "2h"')
    return length_ms


def plan_line(entry: SilenceSpec, nodes: Collection[SelectableNode], now_ms: int) -> str:
    """Returns a line for `qd apply` that says which hosts a `[[silence]]` mutes, and from when until when.

    Returns a warning that begins with `!` instead if no host matches, or the silence never starts or never ends.
    """
    label = f"silence {excerpt(entry.on)}"
    names = some_names(sorted(node.name for node in filter(read_selector(entry.on).matches, nodes)))
    length_ms = window_ms(entry)
    start_ms = next_time(entry.schedule, entry.timezone, now_ms - length_ms)
    if not names:
        return f"! {label}: no host matches; `qd nodes` lists them"
    if start_ms is None:
        return f"! {label}: the window never opens; correct `schedule`"
    end_ms = start_ms + length_ms
    for _ in range(WINDOWS_EXAMINED):
        following_ms = next_time(entry.schedule, entry.timezone, end_ms - length_ms)
        if following_ms is None or following_ms > end_ms:
            start = local_text(start_ms, entry.timezone)
            return f"{label} mutes {names} from {start} until {local_text(end_ms, entry.timezone)}"
        end_ms = following_ms + length_ms
    return f"! {label}: each window lasts until the next begins, so alerts about {names} stay muted; shorten `for`"
