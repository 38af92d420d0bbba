"""Describes a change that came shortly before a problem. It may be the cause, or not. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from agent.core.lists.changes import RelatedChange
from agent.core.lists.daemons import PAUSED_REASON
from discovery.wording import span_text

NAMED_MAX = 3
NAME_CHARS_MIN = 3
BELONGS_MS = 900_000
"""Time in which a change counts that has the name of the failed service, or is the file in its error."""
JUST_BEFORE_MS, OTHER_FILE_MS = 60_000, 10_000
"""Times in which a change counts that has nothing in common with the problem: one of the host, and a file, for a service."""
LATE_MS = 5_000
"""Time by which a problem may seem earlier than a related change that is dated when it has finished."""
ROUNDED_MS = 500
"""Time by which a problem may seem earlier than any related change, because failures are dated to the nearest second."""
IMAGE_LATE_MS = 30_000
"""A new image is dated when the agent notices it, which can be this long after its container first crashed."""
FOR_PEOPLE = re.compile(r"^/etc/(profile|bash|zsh|vim|nano|inputrc|motd|update-motd|issue|skel/|logrotate)")
"""Files that no service reads."""
OF_OTHER_TOOLS = re.compile(
    r"/etc/(apt|dpkg|dnf|yum|logrotate|logcheck|cron|bash_completion|needrestart)[./]"
)
"""Configuration of package managers and housekeeping tools."""
NEEDS_NO_CHANGE = re.compile(r"no space left|already in use|out of memory", re.IGNORECASE)
STORAGE_ERROR = re.compile(
    r"input/output|i/o error|no such (file|device)|read-only|\b(mount|disk)",
    re.IGNORECASE,
)
EXACTLY_DATED = ("file", "copy", "unit", "spec", "command")
"""Kinds of change that are dated when they take effect. A package is dated after its scripts have restarted services."""
HARMLESS_OPS = ("tag", "cordon", "uncordon", "resume", "maintenance_exit", "confirm")
"""Commands that change only what the mesh knows about a host, and stop nothing on the host."""
BOOKKEEPING = re.compile(
    r"([-~]|\.(new|old|bak|tmp|swp|lock|cache|(dpkg|ucf)-\w+|rpm(new|save)))$"
    r"|^/etc/(sub[ug]id|mailcap|\.updated|needrestart/conf\.d/quarterdeck\.conf)$"
)


def hint_text(row: RelatedChange, before_ms: int) -> str:
    """Returns `libssl3 3.0.15 → 3.0.17, 4 min before; also on web-2 and web-3, which are well`."""
    what = f"command `{row.text}`" if row.kind == "command" else row.text
    text = f"{what}, {span_text(before_ms)} before"
    if row.by:
        text += f", by {row.by}"
    well = row.well_on
    ill = row.ill_on
    if well:
        text += f"; also on {_list(well)}, which {'is' if len(well) == 1 else 'are'} healthy"
    if ill:
        text += f"; also on {_list(ill)}, which {'has' if len(ill) == 1 else 'have'} problems too"
    return text


def _belongs(row: RelatedChange, service: str, error: str) -> bool:
    """Returns True if a change has the name of a service, as smb.conf has that of smbd, or is the file in its error."""
    # Packages name these files after their service. A job such as logrotate does read its own.
    other_tool = OF_OTHER_TOOLS.match(str(row.subject))
    if other_tool and not service.startswith(other_tool[1]):
        return str(row.subject) in error
    if service in row.affects:
        return True
    if row.kind == "unit":
        return _is_own_unit(str(row.subject), service, error)
    if row.kind == "disk":  # a disk belongs to a service that mentions it, whatever its name
        device = re.escape(str(row.subject).removeprefix("/dev/"))
        return re.search(rf"(?<!\w){device}(?![a-z])", error) is not None
    name = _stem(service)
    name = name.removesuffix("d") if len(name) > NAME_CHARS_MIN else name
    file = (row.subject or "") if row.kind == "file" else ""
    base = file.rpartition("/")[2]
    is_in_error = bool(file) and (file in error or ("." in base and f" {base}" in error))
    return is_in_error or (len(name) >= NAME_CHARS_MIN and name in str(row.text).lower())


def _is_own_unit(unit: str, service: str, error: str) -> bool:
    """Returns True for the service's unit, template, socket or timer, and for a unit that the error names."""
    if service:
        return _stem(unit) == _stem(service) or _has_word(error, unit)
    # Other alerts, such as a failed check, name what they monitor without a unit's suffix.
    return _has_word(error, _stem(unit))


def _stem(name: str) -> str:
    """Returns `postgresql` for `postgresql@15-main.service`."""
    return re.split(r"[.@]", name)[0].lower()


def _has_word(text: str, word: str) -> bool:
    return re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text) is not None


def _counts_for_ms(row: RelatedChange, service: str, error: str) -> int:
    """Returns how long before a problem a change may be its cause, although they have nothing in common; -1: never."""
    is_of_another = row.kind == "unit" or (bool(service) and row.kind in ("image", "agent"))
    if is_of_another or FOR_PEOPLE.match(str(row.subject)) or NEEDS_NO_CHANGE.search(error):
        return -1
    if row.kind == "command" and str(row.subject).startswith("start "):
        return -1  # Stopping or restarting one service often breaks another, but starting one rarely does.
    if row.kind == "disk":
        # USB sticks come and go, so an unrelated disk counts only if its loss fits the error.
        is_lost = row.to is None and not str(row.subject).startswith("/media/")
        return JUST_BEFORE_MS if is_lost and STORAGE_ERROR.search(error) else -1
    return OTHER_FILE_MS if service and row.kind == "file" else JUST_BEFORE_MS


def likely_cause(
    rows: Iterable[RelatedChange],
    at_ms: int,
    service: str = "",
    error: str = "",
    *,
    is_hardware: bool = False,
) -> str | None:
    """Describes the likeliest cause of a problem that began at `at_ms`, or None.

    A change that belongs to the service comes first; then the last one. A command counts only if nothing else changed: a
    restart shows what an earlier change has broken.
    """
    if error == PAUSED_REASON:  # somebody did that on purpose
        return None
    found = []
    for row in rows:
        if not row.text or is_bookkeeping(row) or _is_harmless(row):
            continue
        belongs = _belongs(row, service, error)
        before_ms = at_ms - row.at_ms
        if belongs:
            late_ms = _dating_error_ms(row.kind)
            early_ms = BELONGS_MS
        else:
            late_ms = 0
            early_ms = JUST_BEFORE_MS if is_hardware else _counts_for_ms(row, service, error)
        if early_ms >= 0 and -late_ms <= before_ms <= early_ms:
            found.append(((row.kind != "command", belongs, row.at_ms), row))
    if not found:
        return None
    last = max(found, key=lambda each: each[0])[1]
    return hint_text(last, max(0, at_ms - last.at_ms))


def _is_harmless(row: RelatedChange) -> bool:
    return row.kind == "command" and row.op in HARMLESS_OPS


def _dating_error_ms(kind: str) -> int:
    """Returns how long after a problem a change of this kind may be dated, although the change caused the problem."""
    if kind in EXACTLY_DATED:
        return ROUNDED_MS
    return IMAGE_LATE_MS if kind == "image" else LATE_MS


def may_precede(kind: object, at_ms: float, problem_ms: int) -> bool:
    """Returns True if a change dated `at_ms` may have happened before a problem."""
    tolerance_ms = IMAGE_LATE_MS if kind == "image" else 0
    return at_ms <= problem_ms + tolerance_ms


def is_bookkeeping(row: RelatedChange) -> bool:
    """Returns True for a file that programs write beside a real change: a backup, a lock, a cache."""
    return row.kind == "file" and BOOKKEEPING.search(str(row.subject)) is not None


def _list(names: Sequence[str]) -> str:
    shown = (
        list(names)
        if len(names) <= NAMED_MAX
        else [*names[: NAMED_MAX - 1], f"{len(names) - NAMED_MAX + 1} more"]
    )
    return " and ".join(filter(None, (", ".join(shown[:-1]), shown[-1])))
