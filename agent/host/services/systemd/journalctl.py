"""Reads a systemd unit's journal through journalctl, and finds the line that explains a unit's failure."""

import asyncio
import contextlib
import logging
import os
import re
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Iterable, Sequence
from functools import partial
from itertools import chain, takewhile
from math import inf
from pathlib import Path

import msgspec

from agent.host.log_query import LogQuery, log_text, log_texts, next_position, split_position
from agent.host.services.service import ABRUPT_KILL_REASONS, START_FAILED
from agent.host.sysfs import sorted_glob
from agent.protocol.api.logs import JOURNAL, Position, SentLine
from agent.system.clocks.host_time import host_time_ms
from agent.system.files.path_calls import call_on_path
from agent.system.platform.privileges import agent_user, group_grant
from agent.system.processes.run_program import open_output
from agent.text.cause_line import LAST_MS, LINES_READ, cause_line, looks_like_error
from agent.text.masking import Masked, Source, mask, mask_lines
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.text import clean
lazy from agent.host.services.systemd.journal_export import ExportParser
lazy from agent.host.services.systemd.unit_logs import errors_in_files
lazy from agent.text.safe_text import elide

logger = logging.getLogger(__name__)


READ_BYTES = 1 << 18
JOURNAL_FOLDERS = (Path("/var/log/journal"), Path("/run/log/journal"))
TOO_LONG = "… a message of more than 1 MiB is omitted; journalctl on the host shows it"
NO_JOURNAL = (
    "its host keeps no journal; set Storage=persistent in /etc/systemd/journald.conf there, and restart "
    "systemd-journald"
)
MESSAGE_TIMEOUT_S = 1.0
"""Time for which a list of services waits for the journal line that explains a failure."""
WAIT_CREDIT_S = 2.0
"""Longest total wait for the lookups of units that fail together."""
WAIT_SHARE = 0.1
"""Share of the time for which callers may wait for lookups in the long run."""
LOOKUP_TIMEOUT_S = 20.0
"""Time for which a lookup may continue in the background."""
CONCURRENT_LOOKUPS_MAX = 2
_GREP_SAFE_TEXT = re.compile(r"(?!.*(  |\\))[ -~]+")
"""Matches search texts that can be passed to `journalctl --grep`: printable ASCII without backslashes or double
spaces.

Other texts may match a line only after its control characters have been escaped.
"""
MESSAGE_MAX_CELLS = 160
EARLY_LINE_MS = 1000
"""Time by which a program's first lines may precede systemd's message about its start, on a busy host."""


class JournalLine(msgspec.Struct, frozen=True):
    """One line of a journal message. `by` is the program that logged the line, and `number` is its journal position."""

    at_ms: int | None
    line: Masked
    by: str | None
    number: Position


async def read_journal(
    name: str,
    query: LogQuery,
    *,
    own: bool,
    namespace: str = "",
    uid: int | None = None,
    instances: Sequence[str] = (),
) -> AsyncGenerator[list[JournalLine]]:
    """Yields batches of the lines of a unit's journal that match `query`, oldest first. Reads no more than necessary.

    `own` selects a `systemctl --user` unit. `namespace` is the unit's `LogNamespace=`, read along with the default journal.
    `uid` selects the unit of another user. `instances` are further units whose lines are included.
    The name JOURNAL selects all lines.
    """
    if not await may_read_journal(own=own):
        raise Refused("not_permitted", f"{name}: {journal_permission_message()}")

    # The last N lines are cheapest to find by reading from the end.
    backwards = query.limit is not None and not (query.follow or query.oldest)
    units = () if name == JOURNAL else (name, *instances)
    if uid is None:
        options = [f"--user-unit={unit}" if own else f"--unit={unit}" for unit in units]
    else:
        # --user-unit always means the caller's own units. Match the unit's output, or systemd's messages about it.
        output = [*(f"_SYSTEMD_USER_UNIT={unit}" for unit in units), f"_SYSTEMD_OWNER_UID={uid}"]
        options = [*output, "+", *(f"USER_UNIT={unit}" for unit in units), f"_UID={uid}"]
    options += _query_options(query, backwards)
    if namespace:
        options.append(f"--namespace=+{namespace}")

    batches = _matching_lines(_read_messages(name, options), query, backwards)
    async with contextlib.aclosing(batches):
        if backwards:
            yield [line async for lines in batches for line in lines][::-1]
        else:
            async for lines in batches:
                yield lines


async def read_host_journal(query: LogQuery) -> AsyncGenerator[SentLine]:
    """Yields the matching lines of the whole journal, each prefixed with the program that logged it."""
    async with contextlib.aclosing(read_journal(JOURNAL, query, own=False)) as batches:
        async for lines in batches:
            texts = [
                f"{clean(line.by, escape=True)}: {line.line}" if line.by else line.line for line in lines
            ]
            for line, text in zip(lines, mask_lines(Source.UNIT_LOG, texts), strict=True):
                sent: SentLine = {"at_ms": line.at_ms, "line": text}
                yield sent if query.from_line is None else {**sent, "number": line.number}


async def _matching_lines(
    batches: AsyncGenerator[list[list[JournalLine]]], query: LogQuery, backwards: bool
) -> AsyncGenerator[list[JournalLine]]:
    """Yields the lines that match `query` for each batch of messages, in reading order, up to the query's limit."""
    remaining = sys.maxsize if query.limit is None or query.follow else query.limit
    # When reading newest first, the first line older than `since_ms` ends the search.
    oldest_ms = query.since_ms if backwards else None
    async with contextlib.aclosing(batches):
        async for messages in batches:
            if query.from_line is not None or query.to_line is not None:
                messages = [_lines_in_range(message, query) for message in messages]
            lines = list(chain.from_iterable(map(reversed, messages) if backwards else messages))
            recent = (
                list(takewhile(lambda line: (line.at_ms or inf) >= oldest_ms, lines)) if oldest_ms else lines
            )
            matching = [line for line in recent if query.matches(line.at_ms, line.line)]
            yield matching[:remaining]
            remaining -= len(matching)
            if remaining <= 0 or len(recent) < len(lines):
                return


def _query_options(query: LogQuery, backwards: bool) -> list[str]:
    """Returns the journalctl options for a log query. They select a superset, so the caller still filters the lines."""
    options = []
    if backwards:
        options.append("--reverse")
    elif query.follow:
        options.append("--follow")
    position = query.to_line if backwards else query.from_line
    if isinstance(position, str):
        options.append(f"--cursor={split_position(position)[0]}")
    elif query.since_ms is not None:
        options.append(f"--since=@{query.since_ms / 1000:.3f}")
    if query.until_ms is not None and not query.follow:
        options.append(f"--until=@{(query.until_ms + 1) / 1000:.3f}")
    if _GREP_SAFE_TEXT.fullmatch(query.text):
        options.append(f"--grep={re.escape(query.text)}")
    # Before systemd 245, --reverse with --lines omits the newest lines. The reader stops by itself instead.
    if not backwards:
        options += _lines_option(query)
    return options


def _lines_option(query: LogQuery) -> list[str]:
    """Returns journalctl's `--lines` option for reading forwards; empty if journalctl can't apply the query's limit."""
    if query.follow and query.selects:
        return ["--lines=all"]
    if query.limit is None or query.looks_at_lines:
        return []
    if isinstance(query.from_line, str):
        return [f"--lines={query.limit + 1}"]  # the message at the cursor may be skipped
    if query.oldest:
        return []  # without a cursor, --lines selects the newest messages
    return [f"--lines={query.limit}"]


def _lines_in_range(lines: list[JournalLine], query: LogQuery) -> list[JournalLine]:
    """Returns the lines of one journal message that lie between the query's `from_line` and `to_line`."""

    def index_of(position: Position | None) -> int | None:
        """Returns the index of the line at `position`, or None if that line isn't part of this message."""
        if not isinstance(position, str):
            return None
        cursor, index = split_position(position)
        return index if lines[0].number == f"{cursor}#0" else None

    return lines[index_of(query.from_line) : index_of(query.to_line)]


async def _read_messages(name: str, options: list[str]) -> AsyncGenerator[list[list[JournalLine]]]:
    """Yields batches of the messages that journalctl prints, each message as a list of its lines."""
    has_lines = False
    position: Position = 0
    try:
        async with contextlib.aclosing(read_entries(("SYSLOG_IDENTIFIER",), options)) as batches:
            async for entries in batches:
                messages = []
                for entry, lines in zip(
                    entries, parse_entries([entry or {} for entry in entries]), strict=True
                ):
                    if entry is None:
                        messages.append(
                            [JournalLine(None, log_text(TOO_LONG), None, next_position(position))]
                        )
                    elif lines:
                        position = lines[-1].number
                        messages.append(lines)
                if messages:
                    has_lines = True
                    yield messages
        if not has_lines and not await call_on_path(JOURNAL_FOLDERS[0], lambda: _journal_files("*")):
            raise Refused("unsupported", NO_JOURNAL)
    except OSError as error:
        raise Refused("unsupported", f"{name}: journalctl can't be run here: {error.strerror}") from error
    except Refused as error:
        raise Refused(error.code, f"{name}: {error}") from error


async def read_entries(
    fields: Iterable[str], options: Iterable[str]
) -> AsyncGenerator[list[dict[str, str] | None]]:
    """Runs journalctl, and yields the entries that arrive together as one list.

    An entry has its cursor, its times, MESSAGE and `fields`, or is None if it is too long.
    Raises OSError if journalctl can't be run, and Refused if it prints only an error.
    """
    argv = ["journalctl", "--output=export", "--no-pager", "--quiet", *options]
    argv.append(f"--output-fields=MESSAGE,{','.join(fields)}")
    parser = ExportParser()
    async with open_output(argv, READ_BYTES) as (output, errors):
        has_entries = False
        while data := await output.read(READ_BYTES):
            if entries := parser.feed(data):
                has_entries = True
                yield entries
        if has_entries:
            return
        message = (await errors.read()).decode(errors="backslashreplace").strip()
        if message:
            first_line = mask(Source.HOST_COMMAND, message.splitlines()[0], max_chars=200)
            raise Refused(
                "not_permitted", journal_permission_message() if "permission" in message else first_line
            )


async def may_read_journal(*, own: bool) -> bool:
    """Returns True if the agent's user may read the system journal, or with `own` the journal of the user's services.

    journalctl itself silently shows an empty log, as long as the user may read some other journal.
    """
    with log_and_ignore(logger, "checking the journal's permissions", OSError):
        return await call_on_path(JOURNAL_FOLDERS[0], lambda: is_journal_readable(own=own))
    return True


def is_journal_readable(*, own: bool) -> bool:
    """Tests the permissions of the journal's files; see `may_read_journal`. Does blocking I/O."""
    user_files = _journal_files(f"user-{os.getuid()}") if own else []
    files = user_files or _journal_files("system")
    if files:
        return any(os.access(file, os.R_OK) for file in files)
    # Either the host keeps no journal, or a private folder hides the files.
    folders = [*JOURNAL_FOLDERS, *_machine_folders()]
    return all(os.access(folder, os.R_OK) for folder in folders if os.access(folder, os.F_OK))


def _machine_folders() -> list[Path]:
    return [folder for parent in JOURNAL_FOLDERS for folder in sorted_glob(parent, "*")]


def _journal_files(name: str) -> list[Path]:
    return [file for folder in _machine_folders() for file in sorted_glob(folder, f"{name}.journal")]


def journal_permission_message() -> str:
    """Returns the error message, with a fix, for an agent whose user may not read the journal."""
    return f"user {agent_user()}, which runs the agent, may not read the journal; {group_grant('systemd-journal')}"


def parse_entries(entries: Sequence[dict[str, str]]) -> list[list[JournalLine]]:
    """Returns the masked lines of each journal entry; none for an entry without a message."""
    messages = [(entry["MESSAGE"].splitlines() or [""]) if "MESSAGE" in entry else [] for entry in entries]
    texts = iter(log_texts(list(chain.from_iterable(messages))))
    parsed = []
    for entry, message in zip(entries, messages, strict=True):
        identifier = entry.get("SYSLOG_IDENTIFIER")
        at_ms = host_time_ms(entry.get("__REALTIME_TIMESTAMP"), 10**6)
        cursor = entry.get("__CURSOR")
        parsed.append(
            [
                JournalLine(at_ms, next(texts), identifier, f"{cursor}#{index}")
                for index in range(len(message))
            ]
        )
    return parsed


_SYSTEMD_START_ERROR = re.compile(r"Failed to load environment files: .*")
"""Error that systemd logs itself, because the program never started."""


def failure_line(lines: list[JournalLine]) -> str:
    """Returns the journal line that best explains why a unit's last run failed; empty if there is none."""
    cause = cause_line((line.at_ms, line.line) for line in _last_run_output(lines))
    return elide(cause, MESSAGE_MAX_CELLS)


async def with_file_errors(
    name: str, lines: list[JournalLine], *, own: bool, uid: int | None
) -> list[JournalLine]:
    """Returns a unit's journal lines, plus the errors that it wrote to its log files during its last failed run."""
    ends = [
        index
        for index, line in enumerate(lines)
        if line.by == "systemd" and "Failed with result" in line.line
    ]
    failed_ms = lines[ends[-1]].at_ms if ends else None
    if failed_ms is None:
        return lines

    run = lines[: ends[-1]]
    started_ms = next((line.at_ms for line in reversed(run) if _is_start(line)), None) or 0
    errors = await errors_in_files(name, max(started_ms, failed_ms - LAST_MS), failed_ms, own=own, uid=uid)
    return [*run, *(JournalLine(failed_ms, text, name, 0) for text in errors), *lines[ends[-1] :]]


def _last_run_output(lines: list[JournalLine]) -> list[JournalLine]:
    """Returns the journal lines that a unit logged in its last run. systemd's own messages mark where runs begin."""
    messages: list[JournalLine] = []
    # The journal may have the first lines of a run before systemd's "Starting" or "Started".
    next_run_lines: list[JournalLine] = []
    is_auto_restart = False
    has_stopped = False
    for index, line in enumerate(lines):
        if line.by != "systemd":
            messages.append(line)
            # systemd names a forked child "(program)" until the child executes the program.
            if has_stopped or str(line.by).startswith("(") or _is_just_before_start(lines, index):
                next_run_lines.append(line)
        elif _is_start(line):
            messages = next_run_lines
            next_run_lines = []
            has_stopped = False
        elif match := _SYSTEMD_START_ERROR.search(line.line):
            messages.append(msgspec.structs.replace(line, line=log_text(match[0])))
        elif "Failed with result" in line.line:
            next_run_lines = []
        elif "Scheduled restart job" in line.line:
            is_auto_restart = True
        elif line.line.startswith("Stopped "):
            # An automatic restart keeps the last run's error, in case the start limit prevents another run.
            if not is_auto_restart:
                messages = []
            next_run_lines = []
            is_auto_restart = False
            has_stopped = True
    return messages


def _is_start(line: JournalLine) -> bool:
    return line.by == "systemd" and line.line.startswith(("Starting ", "Started "))


def _is_just_before_start(lines: list[JournalLine], index: int) -> bool:
    """Returns True if the line at `index` was logged at most EARLY_LINE_MS before systemd's message about a start."""
    line_ms = lines[index].at_ms
    following = next((line for line in lines[index:] if line.by == "systemd"), None)
    if following is None or not _is_start(following) or following.at_ms is None or line_ms is None:
        return False
    return 0 <= following.at_ms - line_ms <= EARLY_LINE_MS


def with_message(reason: str | None, message: str) -> str:
    """Appends a unit's log message to its failure reason, unless the unit was killed before it could log a cause."""
    if message and reason == START_FAILED:
        return message
    is_killed = (reason or "").startswith(("killed by", "crashed"))
    is_unrelated = reason in ABRUPT_KILL_REASONS or (is_killed and not looks_like_error(message))
    if is_unrelated:
        return reason or ""
    return ": ".join(filter(None, (reason, message)))


class Lookups[T]:
    """Reads the journal of units in the background, and keeps the latest result for each unit.

    Each lookup starts a process. If hundreds of units fail at once, lookups are queued and callers stop waiting.
    """

    def __init__(self) -> None:
        self._results = BoundedDict[str, tuple[Hashable, T]]()
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(CONCURRENT_LOOKUPS_MAX)
        self._credit_s = WAIT_CREDIT_S
        self._credited_at = time.monotonic()

    def is_pending(self, name: str) -> bool:
        return name in self._tasks

    def latest(self, name: str) -> T | None:
        """Returns the result of the last finished lookup for a unit, even if that was for an earlier event."""
        _, result = self._results.get(name, (None, None))
        return result

    async def get(self, name: str, event: Hashable, read: Callable[[], Awaitable[T]]) -> T | None:
        """Returns the result of `read`, cached per unit and `event` (such as one failure); None if it isn't ready yet."""
        if not self._has_result(name, event):
            if name not in self._tasks:
                self._tasks[name] = asyncio.create_task(self._look_up(name, event, read))
            await self._wait(self._tasks[name])
        return self.latest(name) if self._has_result(name, event) else None

    def _has_result(self, name: str, event: Hashable) -> bool:
        return name in self._results and self._results[name][0] == event

    async def _look_up(self, name: str, event: Hashable, read: Callable[[], Awaitable[T]]) -> None:
        try:
            async with self._slots:
                self._results[name] = event, await read()
        finally:
            del self._tasks[name]

    async def _wait(self, task: asyncio.Task[None]) -> None:
        began_at = time.monotonic()
        self._credit_s = min(WAIT_CREDIT_S, self._credit_s + (began_at - self._credited_at) * WAIT_SHARE)
        self._credited_at = began_at
        await asyncio.wait([task], timeout=min(MESSAGE_TIMEOUT_S, self._credit_s))
        self._credit_s = max(0.0, self._credit_s - (time.monotonic() - began_at))
        if task.done():
            task.result()  # raises an unexpected error


class FailureMessages(Lookups[str]):
    """Cache of the units' failure messages. Each failure is looked up once."""

    def __init__(self, uid: int | None = None) -> None:
        super().__init__()
        self._uid = uid

    async def message_of(self, name: str, failed_at: int, *, own: bool) -> str:
        """Returns the journal line that explains a unit's failure at `failed_at`; empty if it isn't known yet."""
        return await self.get(name, failed_at, partial(self._read, name, own=own)) or ""

    async def _read(self, name: str, *, own: bool) -> str:
        lines: list[JournalLine] = []
        with log_and_ignore(logger, "reading the journal of a failed unit", Refused, TimeoutError):
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                batches = read_journal(name, LogQuery(LINES_READ), own=own, uid=self._uid)
                lines = [line async for batch in batches for line in batch]
        return failure_line(await with_file_errors(name, lines, own=own, uid=self._uid))
