"""Formats notifications for a phone screen: what and where in the title, and the cause in the text. Pure."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from agent.alerts.deliver.notifiers import APPRISE_TYPES, Notification
from agent.alerts.deliver.summary_lines import summary_lines
from agent.alerts.evaluate.row_matches import HIDDEN_OR_REMOVED, lasted_text
from agent.alerts.records.alert_record import Alert
from agent.alerts.records.notice_kinds import FIRING, RESOLVED
from agent.alerts.records.send_attempt import TEST_ID
from agent.protocol.lists.problem import CUT_OFF, DEAD, MESH_LOST, REPORT
from agent.text.masking import Masked, Source, mask
from agent.text.safe_text import elide, shorten
from agent.text.textfiles import strip_colours
from discovery.text import clean
from discovery.wording import counted, some_names, span_text

TITLE_CHARS = 80
NAME_CHARS = 30
"""Characters reserved for the rule's name when a title must be shortened."""
TEXT_CHARS = 1_900
"""Length of a text. Discord takes 2,000 characters, with the title."""
TEXT_BYTES = 3_800
"""Size of a text. ntfy makes an attachment of more than 4,096 bytes."""
NAMES_MAX = 30
"""Number of names in a message about a batch of related alerts."""
LINE_CHARS = 240
"""Length of one alert's line in a message about several."""


def title_of(name: str, place: str, prefix: str = "", suffix: str = "") -> str:
    """Formats a notification title as `name: place`, such as `service failed: nginx on web-1`.

    A part that is too long is shortened in the middle, so that the host name at the end stays visible.
    """
    room = TITLE_CHARS - len(prefix + suffix) - 2
    name = _fitted(clean(name), max(NAME_CHARS, room - len(place)))
    return f"{prefix}{name}: {_fitted(clean(place), room - len(name))}{suffix}"


def _fitted(text: str, chars: int) -> str:
    return elide(text, chars)[:chars]  # combining marks take no cell, but count as characters


def alert_title(alert: Alert, kind: str = FIRING) -> str:
    """Returns the title of an alert's firing or resolved notification."""
    prefix = "" if kind == FIRING else f"{kind}: "
    suffix = f", {_removal_label(alert)}" if kind == RESOLVED and alert.removed else ""
    if alert.cause == CUT_OFF and alert.title:
        return prefix + _fitted(clean(alert.title), TITLE_CHARS - len(prefix + suffix)) + suffix
    return title_of(alert.name, _mask_line(alert, alert.title or alert.subject), prefix, suffix)


def _removal_label(alert: Alert) -> str:
    """Returns the label for an alert that ended because its object disappeared, and not because it recovered.

    On a read-only host, the object may only be hidden from the agent, and still be failing.
    """
    return "unwatched or removed" if alert.end.endswith(HIDDEN_OR_REMOVED) else "removed"


def _sentence(alert: Alert, kind: str) -> str:
    """Returns the first line of a message."""
    if kind == RESOLVED:
        end = strip_colours(alert.end)
        return end or f"{alert.title or alert.subject}: resolved after {lasted_text(alert)}"
    if alert.is_firing or alert.is_event:
        return strip_colours(alert.text)
    how = _removal_label(alert) if alert.removed else "resolved"
    return f"Delayed notification, already {how} after {lasted_text(alert)}: {strip_colours(alert.text)}"


def _short_sentence(alert: Alert, kind: str) -> str:
    sentence = _sentence(alert, kind)
    is_delayed = kind != RESOLVED and not alert.is_firing and not alert.is_event
    if is_delayed and not alert.removed:  # Its heading in the digest says when it resolved.
        sentence = f"Lasted {lasted_text(alert)}: {strip_colours(alert.text)}"
    return shorten(_mask_line(alert, sentence), LINE_CHARS)


def _mask_line(alert: Alert, line: str) -> Masked:
    """Redacts secrets from one line of a notification.

    The host that supplied the text may not have done so, if it doesn't store the secrets.
    """
    names = [alert.name, alert.node or ""]
    is_subject_a_name = " " not in alert.subject  # otherwise it may be a command line
    if is_subject_a_name:
        names.append(alert.subject)
    return mask(Source.NOTIFICATION, line, public_names=names)


def as_reminder(alert: Alert, text_now: str, now_ms: int) -> Alert:
    """Returns the alert with a reminder's text: the duration and current state, without the original details."""
    lasting = "a while" if alert.is_untimed else span_text(max(0, now_ms - alert.began_ms))
    return replace(alert, text=f"Still firing after {lasting}: {text_now or alert.text}", details=[])


def _fits(text: str) -> bool:
    return len(text) <= TEXT_CHARS and len(text.encode()) <= TEXT_BYTES


def _truncated(lines: list[str], foot: list[str], keep: int = 1) -> list[str]:
    """Shrinks a message to the size limit: drops lines after the first `keep`, and then shortens the longest lines."""
    while not _fits("\n".join([*lines, *foot])):
        if len(lines) > keep:
            lines = lines[:-1]
        else:
            longest = max(lines, key=len)
            shortened = shorten(longest[: len(longest) * 3 // 4] + "…", len(longest))
            lines = [shortened if line is longest else line for line in lines]
    return lines


def make_notification(
    alert: Alert, kind: str, mesh: str, now_ms: int, more: Sequence[str] = (), escalation: Sequence[str] = ()
) -> Notification:
    """Formats the notification for a firing, worsened or resolved alert.

    The first line is followed by the lines in `escalation`, and then by those in `more`, which describe related alerts.
    """
    is_resolved = kind == RESOLVED
    lines = [_sentence(alert, kind), *escalation, *more]
    footer = [f"(mesh {mesh}, alert {alert.id})"]
    if not is_resolved:
        if alert.checks:
            lines.append(f"Affected checks: {some_names(alert.checks)}")
        lines.extend(map(strip_colours, alert.details))
        if alert.more:
            footer.insert(0, f"More: {alert.more}")
    lines = _truncated([_mask_line(alert, line) for line in lines], footer)
    # Programs get `lines`. People get `phone_lines`, in which the first line is split into several short lines,
    # unless the alert is resolved or part of a batch.
    summary = lines[:1] if is_resolved or more else summary_lines(lines[0])
    phone_lines = _truncated([*summary, *lines[1:]], footer, keep=len(summary))
    title = alert_title(alert, kind)
    state = RESOLVED if is_resolved else FIRING
    apprise_type = "info" if alert.state == REPORT else APPRISE_TYPES[state]
    since_ms = alert.over_ms if is_resolved and alert.over_ms is not None else alert.began_ms
    fields = {
        "id": alert.id,
        "name": alert.name,
        "mesh": mesh,
        "node": alert.node,
        "subject": _mask_line(alert, alert.subject),
        "title": title,
        "text": "\n".join([*lines, *footer[:-1]]),
        "state": state,
        "since_ms": max(0, now_ms - since_ms),
        "daemons": alert.daemons if alert.cause == DEAD else None,
    }
    # An alert also resolves if its object or rule is removed, or if the problem merely expires (`lapsed`).
    is_unrecovered = is_resolved and (alert.removed or alert.lapsed)
    return Notification(title, "\n".join([*phone_lines, *footer]), apprise_type, fields, is_unrecovered)


def _make_shared(
    alerts: Sequence[Alert], kind: str, mesh: str, now_ms: int, escalation: Sequence[str]
) -> Notification:
    """Formats one notification for a batch of related alerts, such as several checks of one host."""
    names = [alert.title or alert.subject for alert in alerts]
    more = []
    if len(names) > 3:
        plural = "meshes" if alerts[0].cause == MESH_LOST else "checks"
        more.append(f"{len(names)} {plural}: {some_names([shorten(name, 40) for name in names], NAMES_MAX)}")
    more += [_short_sentence(alert, kind) for alert in alerts[1:4]]
    first = replace(alerts[0], title=some_names(names, 3))
    return make_notification(first, kind, mesh, now_ms, more, escalation)


def _urgency(alert: Alert, kind: str) -> tuple[bool, bool, bool, int]:
    """Returns a sort key that puts firing before resolved alerts, and lost hosts and meshes before other problems."""
    return (
        kind == RESOLVED,
        not alert.is_firing,
        alert.cause not in (DEAD, CUT_OFF, MESH_LOST),
        alert.began_ms,
    )


def _age(alert: Alert, kind: str, now_ms: int) -> str:
    """Returns the age that a digest shows after an alert's title, such as `for 5m` or `2m ago`."""
    if alert.is_firing:
        return f"for {span_text(now_ms - alert.began_ms)}"
    ago = f"{span_text(now_ms - (alert.began_ms if alert.is_event else alert.over_ms or now_ms))} ago"
    return ago if kind == RESOLVED or alert.is_event else f"resolved {ago}"


def make_digest(
    due: Sequence[tuple[Alert, str]], mesh: str, now_ms: int, escalations: Mapping[str, int] | None = None
) -> Notification:
    """Combines (alert, notification kind) pairs into one notification, whose `fields` describe the most urgent alert.

    `escalations` has the time for which each escalated alert has gone unacknowledged, by alert id.
    """
    escalation = []
    if escalations:
        lasted = span_text(min(escalations.values()))
        escalation.append(f"Escalated: not acknowledged for {lasted} (qd ack {' '.join(escalations)})")
    ordered = sorted(due, key=lambda each: _urgency(*each))
    first_alert, first_kind = ordered[0]
    first = make_notification(first_alert, first_kind, mesh, now_ms, escalation=escalation)
    if len(ordered) == 1:
        return first
    variants = {
        (alert.name, alert.batch_key, kind, alert.is_firing, alert.removed) for alert, kind in ordered
    }
    is_one_batch = len(variants) == 1 and bool(first_alert.batch_key)
    if is_one_batch and (first_alert.is_firing or first_kind == RESOLVED):
        return _make_shared([alert for alert, _ in ordered], first_kind, mesh, now_ms, escalation)
    suffix = f", and {len(ordered) - 1} more"
    title = _fitted(first.title, TITLE_CHARS - len(suffix)) + suffix
    text = digest_text(ordered, mesh, now_ms, escalation)
    return Notification(
        title, text, first.type, {**first.fields, "title": title, "text": text}, first.is_unrecovered
    )


def digest_text(items: Sequence[tuple[Alert, str]], mesh: str, now_ms: int, head: Sequence[str] = ()) -> str:
    """Lists each alert with a short explanation, below `head`. If that is too long, lists only as many titles as fit."""
    headings = []
    paragraphs = []
    for alert, kind in items:
        heading = f"{alert_title(alert, kind)} ({_age(alert, kind, now_ms)})"
        headings.append(heading)
        paragraphs.append(f"{heading}\n{_short_sentence(alert, kind)}\n")
    foot = f"More: qd alerts\n(mesh {mesh})"
    if any(alert.cause == MESH_LOST and alert.is_firing for alert, _ in items):
        foot = f"If a mesh is gone for good: qd meshes forget NAME\n{foot}"
    text = "\n".join([*head, *paragraphs, foot])
    shown = len(items)
    while not _fits(text):
        lines = headings[:shown]
        if shown < len(items):
            lines.append(f"and {counted(len(items) - shown, 'more alert')}")
        text = "\n".join([*head, *lines, foot])
        shown = min(shown - 1, TEXT_CHARS // 8)
    return text


def make_test_notification(name: str, node: str, mesh: str) -> Notification:
    """Returns a test notification for the alert rule `name`, which says that nothing is wrong."""
    title = title_of("test", name)
    text = f"test of alert {name}, sent by {node}: nothing is wrong"
    fields = {
        "id": TEST_ID,
        "name": name,
        "mesh": mesh,
        "node": None,
        "subject": "test",
        "title": title,
        "text": text,
        "state": FIRING,
        "since_ms": 0,
        "daemons": None,
    }
    return Notification(title, f"{text} (mesh {mesh})", APPRISE_TYPES["test"], fields)


def make_summary(alerts: Sequence[Alert], mesh: str, now_ms: int) -> Notification:
    """Returns one notification that lists the alerts which fired and resolved outside a contact's notification hours."""
    title = title_of("summary", f"{counted(len(alerts), 'alert')} resolved outside your hours")
    text = digest_text([(alert, FIRING) for alert in alerts], mesh, now_ms)
    fields = make_notification(alerts[0], RESOLVED, mesh, now_ms).fields
    return Notification(title, text, "info", {**fields, "title": title, "text": text})
