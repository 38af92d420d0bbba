"""Validates the `[[patch]]` entries of a spec, and previews their windows for `qd apply`. Pure."""

from collections.abc import Iterable

import msgspec

from agent.protocol.ops.job_args import SETTLE_MAX_MS, check_service_pattern
from agent.protocol.ops.job_batches import batch_size, tag_key
from agent.spec.schedule import check_schedule, check_timezone, local_text, next_time
from agent.spec.selector import CONSOLE, SelectableNode, read_selector, require_selector
from agent.spec.spec_file import PatchSpec
from agent.spec.spec_lines import checking
from agent.text.quantities import UNIT_MS, duration_ms, duration_text
from discovery.wording import some_names

WINDOW_MAX_MS = 7 * UNIT_MS["d"]
REBOOTS = {"needed": "hosts reboot if needed", "always": "hosts always reboot", "never": "hosts never reboot"}


def window_ms(entry: PatchSpec) -> int:
    """Returns the length of an entry's windows. Raises ValueError."""
    length_ms = duration_ms(entry.window, WINDOW_MAX_MS)
    if length_ms < 1000:
        raise ValueError('too short for any host to start; use a duration such as "3h"')
    return length_ms


def settle_ms(entry: PatchSpec) -> int:
    """Returns how many milliseconds a started service must run before the next host is patched.

    Raises ValueError if the entry's `settle` is invalid.
    """
    return duration_ms(entry.settle, SETTLE_MAX_MS)


def validate_patch(entry: PatchSpec, label: str) -> None:
    """Raises InvalidKey for the first mistake in a `[[patch]]` entry."""
    with checking(label, "schedule"):
        check_schedule(entry.schedule)
    with checking(label, "timezone"):
        check_timezone(entry.timezone)
    with checking(label, "on"):
        require_selector(entry.on)
    with checking(label, "window"):
        window_ms(entry)
    with checking(label, "batch"):
        batch_size(str(entry.batch), 1)
    with checking(label, "apart"):
        if entry.apart is not None:
            tag_key(entry.apart)
    with checking(label, "settle"):
        settle_ms(entry)
    with checking(label, "images"):
        for pattern in entry.images:
            check_service_pattern(pattern)
    with checking(label, "packages"):
        if not entry.packages and not entry.images:
            raise ValueError("the window would update nothing; add `images`, or remove this key")


def selects(entry: PatchSpec, node: SelectableNode) -> bool:
    """Returns True if a patch entry applies to a node. Consoles and workstations never match, even by name."""
    return node.kind != CONSOLE and not node.workstation and read_selector(entry.on).matches(node)


class Preview(msgspec.Struct, frozen=True):
    """Shows when a `[[patch]]` entry will next patch its hosts, for the output of `qd apply`.

    `text` lists the next three patch windows, to make a wrong schedule obvious.
    """

    name: str
    hosts: list[str]
    next_at_ms: int | None
    reboot: str
    text: str


def preview(entry: PatchSpec, nodes: Iterable[SelectableNode], now_ms: int) -> Preview:
    hosts = sorted(node.name for node in nodes if selects(entry, node))
    at_ms = last_ms = next_time(entry.schedule, entry.timezone, now_ms)
    later: list[str] = []
    while len(later) < 2 and last_ms:
        last_ms = next_time(entry.schedule, entry.timezone, last_ms)
        if not last_ms:
            break
        later.append(local_text(last_ms, entry.timezone))
    when = "never" if at_ms is None else f"{local_text(at_ms, entry.timezone)} ({entry.timezone})"
    reboot = entry.reboot if entry.packages else "never"
    work = []
    if entry.packages:
        work.append("security fixes" if entry.security else "all upgrades")
    if entry.images:
        work.append(f"the images of {some_names(entry.images, 20)} (one host at a time)")
    text = (
        f"patch {entry.name}: {' and '.join(work)} on {some_names(hosts, 20) or 'no host yet'}; next on {when}, "
        f"for {duration_text(window_ms(entry))}; {REBOOTS[reboot]}"
    )
    if later:
        text += f"; then on {' and '.join(later)}"
    return Preview(entry.name, hosts, at_ms, reboot, text)
