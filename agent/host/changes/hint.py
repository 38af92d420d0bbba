"""Picks and describes the recent change that most likely caused a problem. The result is only a hint. Pure."""

import re
from collections.abc import Iterable, Sequence

from agent.protocol.lists.changes import RelatedChange
from agent.protocol.lists.daemons import PAUSED_REASON
from discovery.wording import span_text

NAMED_MAX = 3
NAME_CHARS_MIN = 3
RELATED_WINDOW_MS = 900_000
"""Maximum time before a problem for a related change: one that names the failed service, or a file in its error."""
UNRELATED_WINDOW_MS = 60_000
"""Maximum time before a problem for an unrelated change to count as a possible cause."""
UNRELATED_FILE_WINDOW_MS = 10_000
"""Replaces UNRELATED_WINDOW_MS if a service failed and the change is to an unrelated file."""
LATE_MS = 5_000
"""Tolerance for changes that are timestamped on completion, and so may appear to follow the problem that they caused."""
ROUNDED_MS = 500
"""Tolerance for comparing change and failure times, because failure times are rounded to the second."""
IMAGE_LATE_MS = 30_000
"""A new image is dated when the agent notices it, which can be this long after its container first crashed."""
GUEST_LATE_MS = 25_000
"""A guest's failure may be dated when the agent notices it, which can be this long after the guest stopped."""
NON_SERVICE_FILES = re.compile(
    r"^/etc/(profile|bash|zsh|vim|nano|inputrc|motd|update-motd|issue|skel/|logrotate)"
)
"""Matches configuration files that can't break a service, such as shell and editor settings."""
HOUSEKEEPING_FILES = re.compile(
    r"/etc/(apt|dpkg|dnf|yum|logrotate|logcheck|cron|bash_completion|needrestart)[./]"
)
"""Configuration of package managers and housekeeping tools."""
RESOURCE_ERROR = re.compile(r"no space left|already in use|out of memory", re.IGNORECASE)
"""Matches errors that occur without any change to the host."""
STORAGE_ERROR = re.compile(
    r"input/output|i/o error|no such (file|device)|read-only|\b(mount|disk)",
    re.IGNORECASE,
)
EXACTLY_DATED = ("file", "copy", "unit", "spec", "command")
"""Kinds of change that are dated when they take effect. A package is dated after its scripts have restarted services."""
HARMLESS_OPS = ("tag", "cordon", "uncordon", "resume", "maintenance_exit", "confirm")
"""Operations that only change a node's metadata in the mesh, and stop nothing on the host."""
BOOKKEEPING = re.compile(
    r"([-~]|\.(new|old|bak|tmp|swp|lock|cache|(dpkg|ucf)-\w+|rpm(new|save)))$"
    r"|^/etc/(sub[ug]id|mailcap|\.updated|needrestart/conf\.d/quarterdeck\.conf)$"
)


def hint_text(row: RelatedChange, before_ms: int) -> str:
    """Describes a suspected change, as in `libssl3 3.0.15 → 3.0.17, 4 min before; also on web-2, which is healthy`."""
    description = {"command": f"command `{row.text}`", "spec": "the spec"}.get(row.kind, row.text)
    text = f"{description}, {span_text(before_ms)} before"
    if row.by:
        text += f", by {row.by}"
    healthy = row.well_on
    unhealthy = row.ill_on
    if healthy:
        text += f"; also on {_join_names(healthy)}, which {'is' if len(healthy) == 1 else 'are'} healthy"
    if unhealthy:
        text += f"; also on {_join_names(unhealthy)}, which {'has' if len(unhealthy) == 1 else 'have'} problems too"
    return text


def _is_related(row: RelatedChange, service: str, error: str) -> bool:
    """Returns True if the change in `row` appears to concern the failed `service`, whose message is `error`.

    It does if its description contains the service's name (smb.conf for smbd), or if the error mentions the changed
    file, unit or disk.
    """
    # A file such as /etc/logrotate.d/nginx is named after nginx, but only logrotate reads it.
    other_tool = HOUSEKEEPING_FILES.match(str(row.subject))
    if other_tool and not service.startswith(other_tool[1]):
        return str(row.subject) in error
    if service in row.affects:  # The service's package or command line refers to the changed object.
        return True
    if row.kind == "unit":
        return _is_own_unit(str(row.subject), service, error)
    if row.kind == "disk":  # The error must name the disk or a partition: sda matches sda1, but not sdaa.
        device = re.escape(str(row.subject).removeprefix("/dev/"))
        return re.search(rf"(?<!\w){device}(?![a-z])", error) is not None
    if row.kind == "file" and row.subject:
        file_name = row.subject.rpartition("/")[2]
        # A file name without a dot could be an ordinary word of the message.
        if row.subject in error or ("." in file_name and f" {file_name}" in error):
            return True

    service_name = _stem(service)
    if len(service_name) > NAME_CHARS_MIN:
        service_name = service_name.removesuffix("d")  # smbd becomes smb
    return len(service_name) >= NAME_CHARS_MIN and service_name in str(row.text).lower()


def _names_guest(row: RelatedChange, guest: str) -> bool:
    """Returns True if a change's text mentions a VM or system container. Packages and images of that name don't count."""
    return row.kind in ("file", "copy", "command") and _has_word(str(row.text), guest)


def _is_own_unit(unit: str, service: str, error: str) -> bool:
    """Returns True if `unit` is the service's own unit, template, socket or timer, or if `error` mentions it."""
    if service:
        return _stem(unit) == _stem(service) or _has_word(error, unit)
    # Other alerts, such as a failed check, name what they monitor without a unit's suffix.
    return _has_word(error, _stem(unit))


def _stem(name: str) -> str:
    """Returns `postgresql` for `postgresql@15-main.service`."""
    return re.split(r"[.@]", name)[0].lower()


def _has_word(text: str, word: str) -> bool:
    return re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text) is not None


def _unrelated_window_ms(row: RelatedChange, service: str, error: str) -> int | None:
    """Returns the longest time between a change and a failure for which timing alone makes the change a suspect.

    This applies to changes that have no visible connection to the failure. Returns None if timing is never enough for
    this change. `service` is the failed service, or empty for other problems, and `error` is the failure's message.
    """
    # A unit, container image or agent update that isn't related belongs to a different service.
    is_other_service = row.kind == "unit" or (bool(service) and row.kind in ("image", "agent"))
    if is_other_service or NON_SERVICE_FILES.match(str(row.subject)) or RESOURCE_ERROR.search(error):
        return None  # The change can't affect this service, or the error (such as a full disk) has its own cause.
    if row.kind == "command" and str(row.subject).startswith("start "):
        return None  # Stopping or restarting one service often breaks another, but starting one rarely does.
    if row.kind == "disk":
        # USB sticks come and go, so an unrelated disk counts only if its loss fits the error.
        is_lost = row.to is None and not str(row.subject).startswith("/media/")
        return UNRELATED_WINDOW_MS if is_lost and STORAGE_ERROR.search(error) else None
    return UNRELATED_FILE_WINDOW_MS if service and row.kind == "file" else UNRELATED_WINDOW_MS


def likely_cause(
    rows: Iterable[RelatedChange],
    at_ms: int,
    service: str = "",
    error: str = "",
    *,
    is_hardware: bool = False,
    is_guest: bool = False,
) -> str | None:
    """Describes the likeliest cause of a problem that began at `at_ms`. Returns None if no change qualifies.

    Prefers changes related to the service, and then the latest change. A command is chosen only if nothing else
    changed, because a restart usually just exposes what an earlier change broke.
    """
    if error == PAUSED_REASON:  # A pause is deliberate, so no change caused it.
        return None
    candidates = []
    for row in rows:
        if not row.text or is_bookkeeping(row) or _is_harmless(row):
            continue
        is_related = _names_guest(row, service) if is_guest else _is_related(row, service, error)
        if is_guest and not is_related and row.kind == "command" and " guest:" in str(row.subject):
            continue  # Stopping one guest doesn't crash another.
        before_ms = at_ms - row.at_ms
        early_ms: int | None
        if is_related:
            late_ms = _dating_error_ms(row.kind)
            early_ms = RELATED_WINDOW_MS
        else:
            late_ms = -GUEST_LATE_MS if is_guest else 0
            early_ms = UNRELATED_WINDOW_MS if is_hardware else _unrelated_window_ms(row, service, error)
        if early_ms is not None and -late_ms <= before_ms <= early_ms:
            rank = (row.kind != "command", is_related, row.at_ms)
            candidates.append((rank, row))
    if not candidates:
        return None
    _, best = max(candidates, key=lambda candidate: candidate[0])
    return hint_text(best, max(0, at_ms - best.at_ms))


def _is_harmless(row: RelatedChange) -> bool:
    return row.kind == "command" and row.op in HARMLESS_OPS


def _dating_error_ms(kind: str) -> int:
    """Returns how far the timestamp of this kind of change can lag behind the change itself.

    Because of that lag, a change can appear to come after the problem that it caused.
    """
    if kind in EXACTLY_DATED:
        return ROUNDED_MS
    return IMAGE_LATE_MS if kind == "image" else LATE_MS


def may_precede(kind: object, at_ms: float, problem_ms: int) -> bool:
    """Returns True if a change with the timestamp `at_ms` may predate a problem that began at `problem_ms`.

    A new container image gets a larger tolerance, because it is timestamped only when the agent detects it.
    """
    tolerance_ms = IMAGE_LATE_MS if kind == "image" else ROUNDED_MS
    return at_ms <= problem_ms + tolerance_ms


def is_bookkeeping(row: RelatedChange) -> bool:
    """Returns True if the changed file is a by-product of another change, such as a backup, lock or cache."""
    return row.kind == "file" and BOOKKEEPING.search(str(row.subject)) is not None


def _join_names(names: Sequence[str]) -> str:
    shown = list(names)
    if len(names) > NAMED_MAX:
        shown = [*names[: NAMED_MAX - 1], f"{len(names) - NAMED_MAX + 1} more"]
    return " and ".join(filter(None, (", ".join(shown[:-1]), shown[-1])))
