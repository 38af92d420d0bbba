"""Reads the response of Healthchecks' `/api/v3/checks/`. Its fields are those of `Check.to_dict` in `hc/api/models.py`."""

import re
from collections.abc import Sequence

import msgspec

from agent.text.quantities import duration_text
from tui.model.importing.monitor import Monitor, Source, read_each

NOTES = (
    "Healthchecks' integrations, tags, descriptions and history aren't imported; add contacts with `qd contacts add`.",
    "Jobs report to /ping/UUID. URLs with a ping key and slug aren't supported, nor are email pings.",
    "A /start sets no time limit for the run: a job that hangs is noticed when its grace time is over.",
)
READ_ONLY = (
    "This response came from a read-only API key and has no UUIDs. To keep the old addresses, fetch it with a "
    "read-write key."
)


class _Check(msgspec.Struct):
    grace: int
    name: str = ""
    slug: str = ""
    status: str = ""
    timeout: int | None = None
    schedule: str = ""
    tz: str = "UTC"
    uuid: str = ""
    ping_url: str = ""
    methods: str = ""
    filter_subject: bool = False
    filter_body: bool = False
    filter_http_body: bool = False


def read_checks(checks: Sequence[object]) -> Source:
    is_read_only = any(isinstance(check, dict) and "unique_key" in check for check in checks)
    return Source(read_each(checks, _Check, _monitor), [*NOTES, READ_ONLY] if is_read_only else NOTES)


def _monitor(check: _Check) -> Monitor:
    monitor = Monitor(check.name or check.slug or "unnamed")
    _read_schedule(monitor, check)
    in_url = re.search(r"/([0-9a-f-]{36})$", check.ping_url)  # older versions have no `uuid`
    monitor.token = check.uuid or (in_url[1] if in_url else None)
    if check.status == "paused":
        monitor.obstacles.append("it is paused in Healthchecks")
    elif check.status in ("down", "grace"):
        monitor.notes.append(
            "it is late or down in Healthchecks; here it alerts only once its next run is late"
        )
    if check.filter_subject or check.filter_body or check.filter_http_body:
        monitor.add_unsupported("filter emails or reports by keyword")
    if check.methods == "POST":
        monitor.notes.append("Healthchecks accepts only POST for it; here GET and HEAD count, too")
    return monitor


def _read_schedule(monitor: Monitor, check: _Check) -> None:
    if check.schedule:
        monitor.keys |= {"heartbeat": check.schedule, "timezone": check.tz}
        is_cron = len(check.schedule.split()) == 5 and ":" not in check.schedule
        if not is_cron:
            monitor.obstacles.append("its schedule is an OnCalendar expression; use crontab syntax")
    elif check.timeout is not None:
        monitor.keys["heartbeat"] = duration_text(check.timeout * 1000)
    else:
        raise ValueError("it has neither `timeout` nor `schedule`")
    monitor.keys["grace"] = duration_text(check.grace * 1000)
