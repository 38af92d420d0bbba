"""The tool-independent form of an imported monitor, and the helpers that all readers share."""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from agent.protocol.ops.endpoint import OWN_HEADERS
from agent.protocol.ops.probe_result import GOOD_STATUSES, REDIRECTS_MAX
from agent.spec.check_rules import EVERY_MIN_MS, EVERY_MS, FAILURES, REDIRECTS, TIMEOUT_MIN_MS, TIMEOUT_MS
from agent.spec.parser import ENTRIES_MAX
from agent.spec.schedule import check_schedule, check_timezone
from agent.text.quantities import duration_ms, duration_text
from discovery.errors import LocalError
from tui.model.spec.check_entries import Value

logger = logging.getLogger(__name__)


READABLE_HEADERS = ("accept", "content-type", "host", "user-agent")
ALL_STATUSES = range(200, 600)


@dataclass
class Monitor:
    """An imported monitor: the keys of the closest equivalent check, and the ways in which that check differs.

    Its strings aren't masked yet, and may contain passwords.
    """

    title: str
    keys: dict[str, Value] = field(default_factory=dict)
    """Keys of the check, without `secrets` and `token`. Without `url` or `heartbeat` the monitor is left out."""
    secret_headers: dict[str, str | None] = field(default_factory=dict)
    """Values by header; None where the file doesn't have the value."""
    token: str | None = None
    """The token with which a heartbeat's job reports, if the file has it."""
    notes: list[str] = field(default_factory=list)
    """Differences from the original monitor that don't prevent the check from running."""
    obstacles: list[str] = field(default_factory=list)
    """Reasons why the check must be commented out."""

    def add_unsupported(self, feature: str) -> None:
        """Records that the monitor needs a feature that checks lack, such as `use a proxy`."""
        self.obstacles.append(f"a check can't {feature}")

    def set_times(self, every_ms: int, timeout_ms: int | None = None) -> None:
        """Sets the probe interval and the timeout, unless they equal the defaults."""
        if every_ms < EVERY_MIN_MS:
            every_ms = EVERY_MIN_MS
            self.notes.append(f"it is probed less often than before, every {duration_text(every_ms)}")
        if every_ms != EVERY_MS:
            self.keys["every"] = duration_text(every_ms)
        if timeout_ms is not None and timeout_ms < TIMEOUT_MIN_MS:
            self.add_unsupported(f"have a timeout of {timeout_ms} ms")
        elif timeout_ms is not None and timeout_ms != min(TIMEOUT_MS, every_ms):
            self.keys["timeout"] = duration_text(timeout_ms)

    def set_failures(self, failures: int) -> None:
        if failures != FAILURES:
            self.keys["failures"] = failures

    def set_request(self, method: str, body: str, headers: Mapping[str, str | None]) -> None:
        """Sets the HTTP method, body and headers. If two header names differ only in case, the later one wins."""
        method = method.upper()
        if method != "GET" or body:
            self.keys["method"] = method
        if method in ("POST", "PUT"):
            self.keys["count"] = 1  # The request may have side effects, so only one host sends it.
        elif method not in ("GET", "HEAD"):
            self.add_unsupported(f"send {method}")
        if body:
            self.keys["body"] = body
        # Only READABLE_HEADERS appear in the spec as plain text. The probe sets OWN_HEADERS itself.
        # Any other header may contain a credential, and is stored as a secret.
        readable = {}
        unique_headers = {name.lower(): (name, value) for name, value in headers.items()}
        for name, value in unique_headers.values():
            if name.lower() in READABLE_HEADERS and value is not None:
                readable[name] = value
            elif name.lower() in READABLE_HEADERS:
                self.obstacles.append(f"the file lacks the value of its header {name}")
            elif name.lower() in OWN_HEADERS or value == "":
                self.notes.append(f"its header {name} is not imported")
            else:
                self.secret_headers[name] = value
        if readable:
            self.keys["headers"] = readable

    def set_accepted_responses(self, statuses: Collection[int], redirects: int) -> None:
        """Sets the accepted HTTP statuses and the number of redirects to follow."""
        if redirects > REDIRECTS_MAX:
            self.notes.append(f"it follows {REDIRECTS_MAX} redirects, not {redirects}")
        if redirects != REDIRECTS:
            self.keys["redirects"] = min(redirects, REDIRECTS_MAX)
        if set(statuses) != set(GOOD_STATUSES):
            self.keys["status"] = _as_ranges(statuses)

    def set_lookup(self, server: str, name: str, record: str) -> None:
        """Makes this a DNS check that resolves `name` through `server`, and reports an unsupported `record` type.

        AAAA is only supported with an expected address, so store that address in `keys["contains"]` before calling
        this.
        """
        self.keys["url"] = f"dns://{server}/{name}" if server else f"dns://{name}"
        if record != "A" and not (record == "AAAA" and "contains" in self.keys):
            self.add_unsupported(f"query {record} records, only resolve a name to any address")

    def add_pause(self, schedule: str, for_ms: int, timezone: str) -> None:
        """Imports a maintenance window. An invalid one only adds a note, because the check works without it."""
        try:
            check_schedule(schedule)
            check_timezone(timezone)
            if "pause" in self.keys or duration_ms(f"{for_ms}ms") < 1000:
                raise ValueError("a check can have only one pause, of at least a second")
        except ValueError as error:
            reason = str(error).partition(";")[0]
            self.notes.append(f"its maintenance at `{schedule}` is not imported: {reason}")
        else:
            self.keys["pause"] = {"schedule": schedule, "for": duration_text(for_ms), "timezone": timezone}


@dataclass(frozen=True)
class Source:
    """The monitors of one imported file."""

    monitors: Sequence[Monitor]
    notes: Sequence[str]
    """Sentences about the whole file."""


def _as_ranges(statuses: Collection[int]) -> list[int | str]:
    """Returns sorted HTTP status codes, with four or more consecutive codes written as a range like `200-299`."""
    runs: list[list[int]] = []
    for status in sorted(statuses):
        if runs and runs[-1][-1] == status - 1:
            runs[-1].append(status)
        else:
            runs.append([status])
    ranges: list[int | str] = []
    for run in runs:
        ranges += [f"{run[0]}-{run[-1]}"] if len(run) > 3 else run
    return ranges


def read_each[T](rows: Sequence[object], row_type: type[T], read: Callable[[T], Monitor]) -> list[Monitor]:
    """Converts each row to `row_type`, and calls `read` to build its monitor.

    If either step raises ValueError, the row becomes a placeholder monitor that has only a title and the reason why it
    can't be imported.
    """
    if len(rows) > ENTRIES_MAX:
        raise LocalError(f"it has more than {ENTRIES_MAX} monitors; a spec can't hold more checks than that")
    monitors = []
    for number, row in enumerate(rows, 1):
        try:
            monitors.append(read(convert_row(row, row_type)))
        except ValueError as error:
            logger.debug("leaving out monitor %s, which is invalid", number)
            name = row.get("name") if isinstance(row, dict) else None
            title = name if isinstance(name, str) and name else f"monitor {number}"
            monitors.append(Monitor(title, obstacles=[f"it can't be read: {error}"]))
    return monitors


def convert_row[T](row: object, row_type: type[T]) -> T:
    """Converts a row to `row_type`, using the defaults for null and empty strings.

    Raises ValueError if the row is invalid. The message quotes none of its values.
    """
    if isinstance(row, dict):
        row = {key: value for key, value in row.items() if value not in (None, "")}
    try:
        return msgspec.convert(row, row_type, strict=False)
    except msgspec.ValidationError as error:
        raise ValueError(str(error).replace("`$.", "`")) from error


def url_authority(host: str, port: int | None = None) -> str:
    """Returns `HOST:PORT` or `HOST` for a URL, with brackets around an IPv6 address."""
    host = host.strip()
    host = f"[{host}]" if host.count(":") > 1 and "[" not in host else host
    return host if port is None else f"{host}:{port}"
