"""`qd logs`: the logs of daemons, units and containers, of one or of many, and a node's own events."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol, TypeVar

import click

from agent.core.api.logs import JOURNAL
from agent.core.lists.listing import Query
from agent.core.lists.services import SERVICES
from agent.core.restrictions import Effect
from discovery.errors import LinkClosed, QuarterdeckError, Refused
from tui.cli.common import is_terminal, print_json_line, print_text, run_async, scoped
from tui.cli.completion import service_names
from tui.cli.follow import EVENTS_KEPT
from tui.cli.help_layout import QdCommand
from tui.cli.targets import is_term, near_targets, select_targets, selects_group, without_refusing
from tui.cli.time_options import time_option
from tui.client.reconnect import reconnecting, retry_on_lost_link
from tui.exit_codes import FAILED, NOT_AUTHORISED, OK, USAGE, Fail, status_of
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from agent.core.api.events import Event
    from agent.core.api.logs import SentLine
    from agent.host.log_query import LogQuery
    from tui.ops.sender import Target, TargetResolver

LINES_SHOWN = 2_048
"""Lines that are printed where neither a number nor a time or text is given."""
LINES_OF_ONE = 10_000
"""Lines that are read of each program where several logs are merged."""
SIDE_BY_SIDE = 16
FOLLOW_AGAIN_S = 2.0
Item = TypeVar("Item")


@click.command(cls=QdCommand)
@click.argument("source", required=False, metavar="[NODE[/NAME]]", shell_complete=service_names)
@time_option("since", "Only lines since this time")
@time_option("until", "Only lines up to this time")
@click.option(
    "--grep",
    default="",
    envvar="QD_GREP",
    metavar="TEXT",
    help="Only lines that contain TEXT. Case-insensitive unless TEXT has capital letters.",
)
@scoped(
    "follow",
    "limit",
    "all",
    all="Without NAME: merge the logs of all running services and containers, as `qd services --all` lists them.",
    follow="Keep running and print new lines as they are written. With --json: one object per line.",
    limit="Print only the last N lines. Default: 2048, or all with --since, --until or --grep.",
)
def logs(scope: Scope, source: str | None, since: int | None, until: int | None, grep: str) -> int:
    """Print the log of the daemon, container or systemd service NAME on NODE, oldest first.

    NAME can be a Compose project, which merges the logs of its containers. NODE/journal is the journal of all
    systemd services.

    With NODE alone it prints the events of that node. Without NODE it merges the logs of all programs that `qd
    services` lists; with --all, of all running programs. NODE can be a filter such as tag.zone=a, which selects all
    nodes that match.

    NODE/run:ID prints the last lines of a failed `qd run`. They are kept for a day, and only admins can read them. ID
    is the run's `op_id` in `qd audit --json`.

    \b
    Example:
      qd logs web-1/nginx --since 40m --grep error
    """
    from agent.host.log_query import LogQuery

    if since is not None and until is not None and since > until:
        raise Fail(USAGE, "logs: --since is later than --until; swap them")
    selects = bool(grep) or since is not None or until is not None
    limit = scope.options["limit"]
    if limit is None and not selects:
        limit = LINES_SHOWN
    query = LogQuery(limit, scope.options["follow"], since, until, grep)
    node, slash, name = _split(source or "")
    if source is not None and (not node or (slash and not name)):
        raise Fail(USAGE, f"logs {source}: not a log; use NODE/NAME as `qd services` lists them, or NODE")
    if source is None or selects_group(node) or (scope.options["all"] and not name):
        return run_async(_many(scope, node, name, query))
    if name:
        return run_async(_service_or_project(scope, node, name, query))
    run_async(_one(scope, node, name, query, _NodeEvents(scope, query)))
    if not scope.json and is_terminal(sys.stdout):
        print_notice(
            f"these are the events of its agent; `qd logs {node} --all` shows the logs of its services"
        )
    return OK


def _split(source: str) -> tuple[str, str, str]:
    """Splits a node or a filter from the name of the program behind it."""
    node, slash, name = source.partition("/")
    if not is_term(node) and node:
        return node, slash, name
    node, slash, name = source.rpartition("/")
    return (node, slash, name) if node and is_term(node) and not is_term(name) else (source, "", "")


@dataclass(frozen=True)
class Program:
    """A program whose log is read. `name` is as an op names it: with its kind, where that is no daemon."""

    target: Target
    name: str

    @property
    def label(self) -> str:
        return f"{self.target.name}/{self.name}"


class _Log(Protocol[Item]):
    """Reads and prints the items of a log, which are lines or events."""

    def items(self, target: Target) -> AsyncGenerator[tuple[Target, Item], None]: ...

    def show(self, target: Target, item: Item) -> None: ...


async def _service_or_project(scope: Scope, node: str, name: str, query: LogQuery) -> int:
    """Prints the log of a service or, if no service has that name, the merged logs of a Compose project."""
    # A followed log waits for an unknown service to appear, so the project has to be looked up first.
    # The host would also answer for a project named `journal`.
    is_project_first = query.follow or name.startswith("project:") or name == JOURNAL
    if is_project_first:
        status = await _print_project(scope, node, name, query)
        if status is not None:
            return status
    try:
        await _one(scope, node, name, query, _ProgramLog(scope, name, query))
    except Refused as error:
        if error.code != "unknown" or is_project_first:
            raise
        status = await _print_project(scope, node, name, query)
        if status is None:
            raise
        return status
    return OK


@retry_on_lost_link
async def _print_project(scope: Scope, node: str, name: str, query: LogQuery) -> int | None:
    """Prints the merged logs of a Compose project and returns the exit status; None if `name` is no project."""
    async with scope.resolver() as resolver:
        programs = await _project_programs(await _find_node(resolver, node), name)
        if not programs:
            return None
        return await _print_merged(resolver, scope, programs, query)


async def _project_programs(target: Target, name: str) -> list[Program]:
    """Returns the containers of the Compose project `name`; none if the name means anything else."""
    from tui.ops.containers import find_project

    containers = await find_project(target.client, target.id, name)
    return [Program(target, f"container:{container.name}") for container in containers]


async def _one(scope: Scope, text: str, name: str, query: LogQuery, lines: _Log[Item]) -> None:
    if query.follow:
        async for target, item in reconnecting(lambda: _resolved(scope, text), lines.items):
            lines.show(target, item)
        return
    any_line = False

    @retry_on_lost_link
    async def show_all() -> None:
        nonlocal any_line
        async with _resolved(scope, text) as target, contextlib.aclosing(lines.items(target)) as items:
            async for _, item in items:
                any_line = True
                lines.show(target, item)

    await show_all()
    if name and not any_line and query.limit != 0:
        print_notice(f"{text}/{name}: " + ("no line matches" if query.selects else "its log is empty"))


@contextlib.asynccontextmanager
async def _resolved(scope: Scope, text: str) -> AsyncIterator[Target]:
    from tui.ops.sender import TargetResolver

    async with TargetResolver(
        scope.home, scope.via, scope.mesh, scope.operator_key, print_notice
    ) as resolver:
        yield await _find_node(resolver, text)


async def _find_node(resolver: TargetResolver, text: str) -> Target:
    """Returns the node that `text` names, also one that is away: other nodes may have copies of its logs."""
    from tui.ops.sender import Target

    try:
        return await resolver.near(await resolver.updated(await resolver.resolve(text)))
    except Refused as gone:
        if gone.code == "unknown" and (place := await _place_of(resolver, text)):
            raise Refused(
                "unknown", f"{text}: no such node; `qd logs {place}` prints the log of {text}"
            ) from gone
        if gone.code != "gone":
            raise
        try:
            client, node = await resolver.missing(text)
        except QuarterdeckError:
            raise gone from None
    return Target(node["id"], node["name"], node["mesh"], "dead", None, client)


async def _place_of(resolver: TargetResolver, program: str) -> str:
    """Returns the first `NODE/NAME` of a program that was named without its node; empty if there is none."""
    with contextlib.suppress(QuarterdeckError):
        rows = (await (await resolver.first()).fetch(SERVICES, Query(all=True))).typed_rows()
        names = (program, f"{program}.service")
        return next((f"{row.node}/{program}" for row in rows if row.name in names), "")
    return ""


class _ProgramLog:
    """The output of one program. Prints each line once, over any number of connections."""

    def __init__(self, scope: Scope, name: str, query: LogQuery, *, labelled: bool = False) -> None:
        from agent.views.event_dedup import SeenLines

        self._scope, self._name, self._printed = scope, name, SeenLines()
        self._query = query
        self._labelled = labelled
        self._kept_by = ""

    async def items(
        self, target: Target, now_only: int | None = None
    ) -> AsyncGenerator[tuple[Target, SentLine], None]:
        """Yields the wanted lines. With `now_only` at most that many, which are there now."""
        self._printed.restart()
        asked = self._query.params()
        if now_only is not None:
            limit = now_only if self._query.limit is None else min(now_only, self._query.limit)
            asked = asked | {"limit": limit, "follow": False, "all": False}
        async with contextlib.aclosing(target.client.log(target.id, self._name, asked)) as lines:
            async for item in lines:
                at_ms, line = item.get("at_ms"), str(item.get("line"))
                # A node of 0.2.0 sends all lines.
                if self._query.matches(at_ms, line) and self._printed.add(at_ms, line):
                    yield target, item

    def show(self, target: Target, item: SentLine) -> None:
        kept_by = str(item.get("kept_by") or "")
        if kept_by != self._kept_by:
            self._kept_by = kept_by
            print_notice(
                f"{target.name}/{self._name}: {target.name} is away; {kept_by} kept these lines"
                if kept_by
                else f"{target.name} is back"
            )
        if self._scope.json:
            blank = {"at_ms": None, "node": target.name, "daemon": self._name, "line": None, "kept_by": None}
            print_json_line({**blank, **item})
        else:
            print_text(_line(item, f"{target.name}/{self._name}" if self._labelled else ""))


def _line(item: SentLine, label: str = "") -> str:
    from agent.core.formatting import finite_number
    from agent.views.logs import LogSource, item_text
    from tui.cli.text_table import printed_time

    text = item_text(LogSource("", "", daemon="-"), item, sys.maxsize)
    return "  ".join(filter(None, (printed_time(finite_number(item.get("at_ms"))), label, text)))


class _NodeEvents:
    """The events of one node. Prints each event once, over any number of connections."""

    def __init__(self, scope: Scope, query: LogQuery) -> None:
        from agent.views.event_dedup import SeenEvents

        self._scope, self._printed, self._query = scope, SeenEvents(), query
        self._limit = EVENTS_KEPT if scope.options["limit"] is None else scope.options["limit"]
        self._last_ms = 0

    async def items(self, target: Target) -> AsyncGenerator[tuple[Target, Event], None]:
        self._printed.next_stream()
        if not self._query.follow:
            found = await target.client.events(EVENTS_KEPT, target.id)
            wanted = [event for event in found if self._wants(event)]
            for event in wanted[len(wanted) - min(self._limit, len(wanted)) :]:
                yield target, event
            return
        since_ms, limit, self._limit = self._last_ms, self._limit, EVENTS_KEPT
        async for event in target.client.follow(limit, target.id):
            at_ms = event.get("at_ms") or 0
            if self._printed.add(event) and at_ms >= since_ms and self._wants(event):
                self._last_ms = max(self._last_ms, at_ms)
                yield target, event

    def _wants(self, event: Event) -> bool:
        from tui.cli.text_table import event_line

        return self._query.matches(event.get("at_ms"), event_line(event))

    def show(self, target: Target, item: Event) -> None:
        from tui.cli.text_table import event_line

        if self._scope.json:
            print_json_line(item)
        else:
            print_text(event_line(item))


@retry_on_lost_link
async def _many(scope: Scope, words: str, name: str, query: LogQuery) -> int:
    """Prints the logs of several programs, sorted by time. Returns 1 if some could not be read, or 4 if for lack of
    rights."""
    from tui.ops.sender import TargetResolver

    async with TargetResolver(
        scope.home, scope.via, scope.mesh, scope.operator_key, print_notice
    ) as resolver:
        programs = await _programs(resolver, scope, words, name)
        if not programs:
            raise Fail(
                USAGE, "logs: `qd services` lists no programs; --all reads the logs of all running ones"
            )
        return await _print_merged(resolver, scope, programs, query)


async def _print_merged(
    resolver: TargetResolver, scope: Scope, programs: Sequence[Program], query: LogQuery
) -> int:
    printers = [_ProgramLog(scope, program.name, query, labelled=True) for program in programs]
    notes = await _merged(programs, printers, query)
    if query.follow:
        pairs = zip(programs, printers, strict=True)
        await asyncio.gather(*(_follow(resolver, program, printer, notes) for program, printer in pairs))
    return max(notes.values(), default=OK)


async def _programs(resolver: TargetResolver, scope: Scope, words: str, name: str) -> list[Program]:
    """Returns the programs that `qd services` lists on the selected nodes, or those of one name."""
    from agent.core.lists.services import gaps_of
    from tui.cli.lists import say_missing
    from tui.ops.sender import target_of

    if words:
        selection = await select_targets(
            resolver, "logs", [words], scope.mesh, acts=False, effect=Effect.SHOW_LOGS
        )
        targets = await near_targets(resolver, selection)
        if name:
            projects = await asyncio.gather(*(_project_programs(target, name) for target in targets))
            programs: list[Program] = []
            for host, containers in zip(targets, projects, strict=True):
                programs += containers or [Program(host, name)]
            return programs
    else:
        client = await resolver.first()
        rows = await client.nodes(scope.mesh)
        targets = [await resolver.near(target_of(row, client)) for row in rows if row.state]
        targets = without_refusing(targets, Effect.SHOW_LOGS)
    by_id = {target.id: target for target in targets}
    found = []
    for client in {id(target.client): target.client for target in targets}.values():
        ids = [target.id for target in targets if target.client is client]
        query = Query(mesh=scope.mesh, nodes=tuple(ids), all=scope.options["all"])
        say_missing(gaps_of(listed := await client.fetch(SERVICES, query)))
        for row in listed.typed_rows():
            if row.wanted_as:
                continue  # the daemon that adopts it has the same log
            target = by_id.get(str(row.node_id))
            if target is not None and (row.state != "stopped" or not scope.options["all"]):
                kind = "" if row.kind == "daemon" else f"{row.kind}:"
                found.append(Program(target, f"{kind}{row.name}"))
    return found


async def _merged(
    programs: Sequence[Program], logs: Sequence[_ProgramLog], query: LogQuery
) -> dict[str, int]:
    """Prints what the logs have now. Returns the lines that it has written to stderr, each with its exit status."""
    turns = asyncio.Semaphore(SIDE_BY_SIDE)
    found: list[tuple[float, int, SentLine]] = []
    notes: dict[str, int] = {}

    async def read(number: int, program: Program) -> None:
        count, at_ms = 0, 0.0
        try:
            async with turns, contextlib.aclosing(logs[number].items(program.target, LINES_OF_ONE)) as items:
                async for _, item in items:
                    at_ms = item.get("at_ms") or at_ms  # a line without a time belongs to the one before
                    found.append((at_ms, number, item))
                    count += 1
        except LinkClosed:
            raise
        except QuarterdeckError as error:
            notes[f"{program.label}: {error}"] = (
                NOT_AUTHORISED if status_of(error) == NOT_AUTHORISED else FAILED
            )
        if count == LINES_OF_ONE != query.limit:
            notes[f"{program.label}: more than {count:,} lines; `qd logs {program.label}` prints all"] = (
                FAILED
            )

    await asyncio.gather(*(read(number, program) for number, program in enumerate(programs)))
    found.sort(key=lambda line: line[:2])
    for _, number, item in found if query.limit is None else found[max(0, len(found) - query.limit) :]:
        logs[number].show(programs[number].target, item)
    for text in sorted(notes):
        print_notice(text)
    return notes


async def _follow(
    resolver: TargetResolver, program: Program, log: _ProgramLog, notes: dict[str, int]
) -> None:
    """Prints the new lines of one program, over another connection whenever one is lost. Ends when the operator may no
    longer read them, and adds that to `notes`."""
    refusals = 0
    while True:
        try:
            target = replace(program.target, client=await resolver.reach(program.target))
            async for _, item in log.items(target):
                refusals = 0
                log.show(target, item)
        except QuarterdeckError as error:  # mostly it has no log yet, or its node is away
            refusals = refusals + 1 if status_of(error) == NOT_AUTHORISED else 0
            if refusals > 1:  # any new role ends a connection once
                if (text := f"{program.label}: {error}") not in notes:
                    print_notice(text)
                notes[text] = NOT_AUTHORISED
                return
        await asyncio.sleep(FOLLOW_AGAIN_S)
