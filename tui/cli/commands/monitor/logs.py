"""`qd logs`: prints or merges the logs of daemons, units and containers, and prints the events of a node."""

from __future__ import annotations  # noqa: TID251

import asyncio
import contextlib
import logging
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Protocol

import click
import msgspec

from agent.protocol.api.logs import JOURNAL, log_name
from agent.protocol.lists.listing import Query
from agent.protocol.lists.services import SERVICES
from agent.protocol.restrictions import Effect
from discovery.error_log import log_and_ignore
from discovery.errors import LinkClosed, QuarterdeckError, Refused
from tui.cli.common import is_terminal, print_json_line, print_text, run_async, scoped
from tui.cli.completion import service_names
from tui.cli.follow import EVENT_HISTORY_MAX
from tui.cli.help_layout import QdCommand
from tui.cli.targets import is_term, select_targets, selects_group, targets_via_own_mesh, without_restricted
from tui.cli.time_options import time_option
from tui.client.dial.reconnect import reconnecting, retry_on_lost_link
from tui.exit_codes import FAILED, NOT_AUTHORISED, OK, USAGE, Fail, status_of
from tui.ops.scope import Scope, print_notice
lazy from agent.host.log_query import LogQuery
lazy from agent.protocol.api.events import Event
lazy from agent.protocol.api.logs import SentLine
lazy from agent.protocol.lists.services import service_gaps
lazy from agent.views.events.event_dedup import SeenEvents, SeenLines
lazy from agent.views.events.logs import LogSource, item_text
lazy from tui.cli.lists import report_missing
lazy from tui.cli.text_table import event_line, printed_time
lazy from tui.ops.containers import find_project, names_project
lazy from tui.ops.sender import Target, TargetResolver, target_of

logger = logging.getLogger(__name__)

DEFAULT_LINES = 2_048
"""Number of lines to print without --limit, --since, --until and --grep."""
MERGED_LINES_PER_PROGRAM = 10_000
"""Maximum number of lines to read from each log when several logs are merged."""
MAX_CONCURRENT_READS = 16
FOLLOW_RETRY_S = 2.0


@click.command(cls=QdCommand)
@click.argument("source", required=False, metavar="[NODE[/NAME|:PATH]]", shell_complete=service_names)
@time_option("since", "Only rows since this time")
@time_option("until", "Only rows up to this time")
@click.option(
    "--grep",
    default="",
    metavar="TEXT",
    help="Only lines that contain TEXT. Case-insensitive unless TEXT has capital letters.",
)
@scoped(
    "follow",
    "limit",
    "all",
    all="Without NAME: merge the logs of all running services and containers.",
    follow="Keep printing new lines. With --json: one object per line.",
    limit="Print only the last N lines. Default: 2048, or all with --since, --until or --grep.",
)
def logs(scope: Scope, source: str | None, since: int | None, until: int | None, grep: str) -> int:
    """Print the log of a daemon, container or systemd service, oldest first.

    A systemd service's journal is merged with the files that the service writes under /var/log. NODE:PATH prints any
    file under /var/log. Rotated files are included.

    NAME can be a Compose project, which merges the logs of its containers. NODE/journal is the whole systemd
    journal.

    With NODE alone it prints the events of that node. Without NODE it merges the logs of all programs that `qd
    services` lists; with --all, of all running programs. NODE can be a filter such as tag.zone=a, which selects all
    nodes that match.

    NODE/run:ID prints the last lines of a failed `qd run`. They are kept for a day, and only admins can read them. ID
    is the run's `op_id` in `qd audit --json`.

    \b
    Example:
      qd logs web-1/nginx --since 40m --grep error
      qd logs web-1:/var/log/app/worker.log --follow
    """
    query = _build_query(scope, since, until, grep)
    node, slash, name = _split_source(source or "")
    if source is not None and (not node or (slash and not name)):
        raise Fail(USAGE, f"logs {source}: not a log; use NODE/NAME as `qd services` lists them, or NODE")
    # No argument, a node filter, or `NODE --all`: merge the logs of several programs.
    if source is None or selects_group(node) or (scope.options["all"] and not name):
        return run_async(_print_selected_logs(scope, node, name, query))
    if name:
        return run_async(_service_or_project(scope, node, name, query))
    # NODE alone: print the events of the node's agent.
    run_async(_print_log(scope, node, name, query, _NodeEvents(scope, query)))
    if not scope.json and is_terminal(sys.stdout):
        print_notice(
            f"these are the events of its agent; `qd logs {node} --all` shows the logs of its services"
        )
    return OK


def _build_query(scope: Scope, since_ms: int | None, until_ms: int | None, grep: str) -> LogQuery:
    if since_ms is not None and until_ms is not None and since_ms > until_ms:
        raise Fail(USAGE, "logs: --since is later than --until; swap them")
    is_filtered = bool(grep) or since_ms is not None or until_ms is not None
    limit = scope.options["limit"]
    if limit is None and not is_filtered:
        limit = DEFAULT_LINES
    return LogQuery(limit, scope.options["follow"], since_ms, until_ms, grep)


def _split_source(source: str) -> tuple[str, str, str]:
    """Splits NODE/NAME into (node or filter, slash, name), like `str.partition`. For NODE:PATH, the name is PATH."""
    node, _, path = source.partition(":/")
    if path.startswith("var/log/") or (
        path and not is_term(node) and "/" not in node and not path.endswith("/")
    ):
        return node, "/", f"/{path}"
    node, slash, name = source.partition("/")
    if not is_term(node) and node:
        return node, slash, name
    # A filter can contain slashes itself, so only the last slash can start the name.
    node, slash, name = source.rpartition("/")
    if node and is_term(node) and not is_term(name):
        return node, slash, name
    return source, "", ""


class Program(msgspec.Struct, frozen=True):
    """A daemon, unit or container on one node. Except for a daemon, `name` has a prefix such as `unit:`."""

    target: Target
    name: str

    @property
    def label(self) -> str:
        return log_name(self.target.name, self.name)


class _Log[Item](Protocol):
    """Reads and prints the items of a log, which are batches of lines, or events."""

    def items(self, target: Target) -> AsyncGenerator[tuple[Target, Item]]: ...

    def show(self, target: Target, item: Item, /) -> None: ...


async def _service_or_project(scope: Scope, node: str, name: str, query: LogQuery) -> int:
    """Prints the log of a service or, if no service has that name, the merged logs of a Compose project."""
    # A followed log waits for an unknown service to appear, so the project has to be looked up first.
    # The same applies to a project named `journal`, for which the host would return the systemd journal.
    is_project_first = query.follow or names_project(name) or name == JOURNAL
    if is_project_first:
        status = await _print_project(scope, node, name, query)
        if status is not None:
            return status
    try:
        await _print_log(scope, node, name, query, _ProgramLog(scope, name, query))
    except Refused as error:
        if error.code != "unknown" or is_project_first:
            raise
        logger.debug("no service has the name; trying a Compose project")
        status = await _print_project(scope, node, name, query)
        if status is None:
            raise
        return status
    return OK


@retry_on_lost_link
async def _print_project(scope: Scope, node: str, name: str, query: LogQuery) -> int | None:
    """Prints the merged logs of a Compose project. Returns the exit status, or None if `name` isn't a project."""
    async with scope.resolver() as resolver:
        programs = await _project_programs(await _find_node(resolver, node), name)
        if not programs:
            return None
        return await _print_merged(resolver, scope, programs, query)


async def _project_programs(target: Target, name: str) -> list[Program]:
    """Returns the containers of the Compose project `name`, or an empty list if `name` isn't a project."""
    containers = [] if name.startswith("/") else await find_project(target.client, target.id, name)
    return [Program(target, f"container:{container.name}") for container in containers]


async def _print_log[Item](scope: Scope, text: str, name: str, query: LogQuery, log: _Log[Item]) -> None:
    if query.follow:
        async for target, item in reconnecting(lambda: _connect_to_node(scope, text), log.items):
            log.show(target, item)
        return
    has_output = False

    @retry_on_lost_link
    async def show_all() -> None:
        nonlocal has_output
        async with _connect_to_node(scope, text) as target, contextlib.aclosing(log.items(target)) as items:
            async for _, item in items:
                has_output = True
                log.show(target, item)

    await show_all()
    if name and not has_output and query.limit != 0:
        print_notice(
            f"{log_name(text, name)}: " + ("no line matches" if query.selects else "its log is empty")
        )


@contextlib.asynccontextmanager
async def _connect_to_node(scope: Scope, text: str) -> AsyncIterator[Target]:
    async with scope.resolver() as resolver:
        yield await _find_node(resolver, text)


async def _find_node(resolver: TargetResolver, text: str) -> Target:
    """Returns the node that `text` names, even if it is offline, because other nodes may have copies of its logs."""
    try:
        return await resolver.ready_for_reading(await resolver.resolve(text))
    except Refused as error:
        if error.code == "unknown":
            source = await _find_service_source(resolver, text)
            if source:
                raise Refused(
                    "unknown", f"{text}: no such node; `qd logs {source}` prints the log of {text}"
                ) from error
        if error.code != "gone":
            raise
        try:
            client, node = await resolver.resolve_offline(text)
        except QuarterdeckError:
            raise error from None
    return Target(node["id"], node["name"], node["mesh"], "dead", None, client)


async def _find_service_source(resolver: TargetResolver, program: str) -> str:
    """Returns `NODE/NAME` for the first node that has a service named `program`, or "" if no node has one."""
    with log_and_ignore(logger, "listing the services", QuarterdeckError):
        client = await resolver.primary_client()
        rows = (await client.fetch(SERVICES, Query(all=True))).rows
        names = (program, f"{program}.service")
        return next((f"{row.node}/{program}" for row in rows if row.name in names), "")
    return ""


class _ProgramLog:
    """Reads and prints the log of one program. Skips lines that are repeated after a reconnect."""

    def __init__(self, scope: Scope, name: str, query: LogQuery, *, labelled: bool = False) -> None:
        self._scope = scope
        self._name = name
        self._printed = SeenLines()
        self._query = query
        self._labelled = labelled
        self._kept_by = ""

    async def items(
        self, target: Target, backlog_limit: int | None = None
    ) -> AsyncGenerator[tuple[Target, list[SentLine]]]:
        """Yields the lines that match the query. With `backlog_limit`, yields only up to that many existing lines."""
        self._printed.restart()
        params = self._query.params()
        if backlog_limit is not None:
            limit = backlog_limit if self._query.limit is None else min(backlog_limit, self._query.limit)
            params = params | {"limit": limit, "follow": False, "all": False}
        async with contextlib.aclosing(target.client.log_batches(target.id, self._name, params)) as batches:
            async for batch in batches:
                new = [item for item in batch if self._printed.add(item.get("at_ms"), str(item.get("line")))]
                if new:
                    yield target, new

    def show(self, target: Target, batch: list[SentLine]) -> None:
        for kept_by, items in groupby(batch, key=lambda item: str(item.get("kept_by") or "")):
            if kept_by and kept_by != self._kept_by:
                print_notice(f"{target.name}/{self._name}: {target.name} is away; {kept_by} kept these lines")
            elif kept_by != self._kept_by:
                print_notice(f"{target.name} is back")
            self._kept_by = kept_by
            if self._scope.json:
                blank = {
                    "at_ms": None,
                    "node": target.name,
                    "daemon": self._name,
                    "line": None,
                    "kept_by": None,
                }
                print_json_line(*({**blank, **item} for item in items))
            else:
                print_text(_format_lines(items, log_name(target.name, self._name) if self._labelled else ""))


def _format_lines(items: Iterable[SentLine], label: str) -> str:
    def second_of(item: SentLine) -> int | None:
        at_ms = item.get("at_ms")
        return at_ms // 1000 * 1000 if isinstance(at_ms, int) else None

    source = LogSource("", "", daemon="-")
    lines = []
    for at_ms, same_second in groupby(items, key=second_of):
        prefix = "".join(f"{part}  " for part in (printed_time(at_ms), label) if part)
        lines += [(prefix + item_text(source, item, sys.maxsize)).rstrip() for item in same_second]
    return "\n".join(lines)


class _NodeEvents:
    """Reads and prints the events of one node. Skips events that are repeated after a reconnect."""

    def __init__(self, scope: Scope, query: LogQuery) -> None:
        self._scope = scope
        self._printed = SeenEvents()
        self._query = query
        self._limit = EVENT_HISTORY_MAX if scope.options["limit"] is None else scope.options["limit"]
        self._last_ms = 0

    async def items(self, target: Target) -> AsyncGenerator[tuple[Target, Event]]:
        self._printed.next_stream()
        if not self._query.follow:
            events = await target.client.events(EVENT_HISTORY_MAX, target.id)
            matching = [event for event in events if self._matches(event)]
            for event in matching[len(matching) - min(self._limit, len(matching)) :]:
                yield target, event
            return

        since_ms = self._last_ms
        limit = self._limit
        self._limit = EVENT_HISTORY_MAX  # After a reconnect, request all events so that none is missed.
        async for event in target.client.follow(limit, target.id):
            at_ms = event.get("at_ms") or 0
            if self._printed.add(event) and at_ms >= since_ms and self._matches(event):
                self._last_ms = max(self._last_ms, at_ms)
                yield target, event

    def _matches(self, event: Event) -> bool:
        return self._query.matches(event.get("at_ms"), event_line(event))

    def show(self, target: Target, item: Event) -> None:
        if self._scope.json:
            print_json_line(item)
        else:
            print_text(event_line(item))


@retry_on_lost_link
async def _print_selected_logs(scope: Scope, selector: str, name: str, query: LogQuery) -> int:
    """Prints the merged logs of the selected programs, sorted by time.

    Returns FAILED if a log can't be read completely, or NOT_AUTHORISED if access to a log is denied.
    """
    async with scope.resolver() as resolver:
        programs = await _select_programs(resolver, scope, selector, name)
        if not programs:
            raise Fail(
                USAGE, "logs: `qd services` lists no programs; --all reads the logs of all running ones"
            )
        return await _print_merged(resolver, scope, programs, query)


async def _print_merged(
    resolver: TargetResolver, scope: Scope, programs: Sequence[Program], query: LogQuery
) -> int:
    printers = [_ProgramLog(scope, program.name, query, labelled=True) for program in programs]
    problems = await _print_backlog(programs, printers, query)
    if query.follow:
        pairs = zip(programs, printers, strict=True)
        await asyncio.gather(*(_follow(resolver, program, printer, problems) for program, printer in pairs))
    return max(problems.values(), default=OK)


async def _select_programs(resolver: TargetResolver, scope: Scope, selector: str, name: str) -> list[Program]:
    """Returns the program `name` on each selected node or, without a name, the programs that `qd services` lists."""
    if not selector:
        client = await resolver.primary_client()
        rows = await client.nodes(scope.mesh)
        targets = [await resolver.via_own_mesh(target_of(row, client)) for row in rows if row.state]
        return await _listed_programs(scope, without_restricted(targets, Effect.SHOW_LOGS))

    selection = await select_targets(
        resolver, "logs", [selector], scope.mesh, acts=False, effect=Effect.SHOW_LOGS
    )
    targets = await targets_via_own_mesh(resolver, selection)
    if not name:
        return await _listed_programs(scope, targets)

    projects = await asyncio.gather(*(_project_programs(target, name) for target in targets))
    programs: list[Program] = []
    for host, containers in zip(targets, projects, strict=True):
        programs += containers or [Program(host, name)]
    return programs


async def _listed_programs(scope: Scope, targets: Sequence[Target]) -> list[Program]:
    """Returns the programs that `qd services` lists on the targets. With --all, omits stopped programs."""
    by_id = {target.id: target for target in targets}
    programs = []
    clients = {id(target.client): target.client for target in targets}
    for client in clients.values():
        ids = [target.id for target in targets if target.client is client]
        query = Query(mesh=scope.mesh, nodes=tuple(ids), all=scope.options["all"])
        listing = await client.fetch(SERVICES, query)
        report_missing(service_gaps(listing))
        rows = listing.rows
        templates = {(row.node_id, row.name.partition("@")[0]) for row in rows if "@" in row.name}
        for row in rows:
            if row.wanted_as or row.kind == "guest":
                continue  # The daemon that adopts a service has the same log, and a guest has none.
            target = by_id.get(str(row.node_id))
            if not row.pid and (row.node_id, row.name.removesuffix(".service")) in templates:
                continue  # `postgresql` would repeat the lines of `postgresql@15-main`.
            if target is not None and (row.state != "stopped" or not scope.options["all"]):
                kind = "" if row.kind == "daemon" else f"{row.kind}:"
                programs.append(Program(target, f"{kind}{row.name}"))
    return programs


async def _print_backlog(
    programs: Sequence[Program], logs: Sequence[_ProgramLog], query: LogQuery
) -> dict[str, int]:
    """Prints the existing lines of all logs, sorted by time, and then an error for each incomplete log.

    Returns a map from each error message to the exit status that it calls for.
    """
    read_slots = asyncio.Semaphore(MAX_CONCURRENT_READS)
    lines: list[tuple[float, int, SentLine]] = []
    problems: dict[str, int] = {}

    async def read(index: int, program: Program) -> None:
        count = 0
        at_ms = 0.0
        try:
            async with (
                read_slots,
                contextlib.aclosing(logs[index].items(program.target, MERGED_LINES_PER_PROGRAM)) as items,
            ):
                async for _, batch in items:
                    for item in batch:
                        at_ms = item.get("at_ms") or at_ms  # a line without a time belongs to the one before
                        lines.append((at_ms, index, item))
                    count += len(batch)
        except LinkClosed:
            raise
        except QuarterdeckError as error:
            is_denied = status_of(error) == NOT_AUTHORISED
            problems[f"{program.label}: {error}"] = NOT_AUTHORISED if is_denied else FAILED
        is_truncated = count == MERGED_LINES_PER_PROGRAM and count != query.limit
        if is_truncated:
            text = f"{program.label}: more than {count:,} lines; `qd logs {program.label}` prints all"
            problems[text] = FAILED

    await asyncio.gather(*(read(index, program) for index, program in enumerate(programs)))
    lines.sort(key=lambda line: line[:2])  # by time, then by program
    start = 0 if query.limit is None else max(0, len(lines) - query.limit)
    for index, adjacent in groupby(lines[start:], key=lambda line: line[1]):
        logs[index].show(programs[index].target, [item for _, _, item in adjacent])
    for text in sorted(problems):
        print_notice(text)
    return problems


async def _follow(
    resolver: TargetResolver, program: Program, log: _ProgramLog, problems: dict[str, int]
) -> None:
    """Prints new lines of one program, and reconnects after errors.

    Returns only if access to the log is denied, after adding that error to `problems`.
    """
    refusals = 0
    while True:
        try:
            target = replace(program.target, client=await resolver.connected_client(program.target))
            async for _, item in log.items(target):
                refusals = 0
                log.show(target, item)
        except QuarterdeckError as error:  # Usually the program has no log yet, or its node is offline.
            refusals = refusals + 1 if status_of(error) == NOT_AUTHORISED else 0
            # Any change of the operator's role closes the connection once, so only a repeated refusal is final.
            if refusals > 1:
                text = f"{program.label}: {error}"
                if text not in problems:
                    print_notice(text)
                problems[text] = NOT_AUTHORISED
                return
        await asyncio.sleep(FOLLOW_RETRY_S)
