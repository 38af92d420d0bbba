"""`qd services`, `qd top`: services and processes on hosts, reported by each host. Names what a host can't report."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from agent.core.unanswered import Unanswered
from discovery.errors import Refused
from tui.cli.common import Scope, document, node_names, out, run, say, scoped
from tui.cli.fleet import tell_silent, with_promised_keys
from tui.cli.mesh_client import known_meshes, tell_hidden
from tui.cli.targets import is_term, select_targets
from tui.exit_codes import OK, UNREACHABLE

if TYPE_CHECKING:
    from tui.client.client import Client

SERVICE_KEYS = (
    *("node", "mesh", "host", "name", "kind", "state", "reason", "since_ms", "pid", "cpu", "mem_bytes"),
    *("restarts", "enabled"),
)
"""Keys of each service that `qd services` always prints, before any others."""
PROCESS_KEYS = ("node", "pid", "user", "cpu", "mem_bytes", "since_ms", "command", "service")
MOST_OF_A_NODE = 500
NAMED = 3
"""At most this many nodes are named that lack the same thing."""
some_nodes = click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=node_names)


@click.command()
@click.argument("words", nargs=-1, metavar="[NODE|SERVICE]...", shell_complete=node_names)
@scoped("all", all="Include services and containers without trouble.")
def services(scope: Scope, words: tuple[str, ...]) -> int:
    """List services, containers and daemons on all hosts, or on those of NODEs. Trouble comes first.

    Without --all it lists daemons, failed systemd services and containers, and those that the spec adopts.

    SERVICE: the name of a service, to see it on each host that has it. If a node has the same name, write unit:NAME,
    container:NAME or daemon:NAME.

    \b
    Examples:
      qd services web-1 --all
      qd services nginx
    """
    return run(_services(scope, words))


async def _services(scope: Scope, words: Sequence[str]) -> int:
    from agent.core.views.services import service_key
    from tui.model.service_ref import has_kind, is_named

    names = [word for word in words if has_kind(word)]
    nodes = [word for word in words if word not in names]
    every = scope.more["all"] or bool(names)

    async def ask(client: Client, ids: Sequence[str] | None) -> dict[str, Any]:
        return await client.services(scope.mesh, ids, every)

    try:
        found = await collect(scope, nodes, ask)
    except Refused as why:
        if why.code != "unknown":
            raise
        names += (other := await _no_nodes(scope, nodes))
        nodes, every = [word for word in nodes if word not in other], True
        found = await collect(scope, nodes, ask)
    rows = sorted(found.rows(SERVICE_KEYS), key=service_key)
    if missing := [name for name in names if not any(is_named(row, name) for row in rows)]:
        found.tell_missing()
        known = {str(row[key]).removesuffix(".service") for row in rows for key in ("name", "node")}
        raise _unknown_service(missing[0], known)
    if names:
        rows = [row for row in rows if any(is_named(row, name) for name in names)]
    text = ""
    if not scope.json and not (text := _services_table(rows)):
        every = True
        text = _all_well((await collect(scope, nodes, ask)).rows(SERVICE_KEYS))
    return found.show(scope, rows, text)


async def _no_nodes(scope: Scope, words: Sequence[str]) -> list[str]:
    """Returns the words that name no node."""
    from tui.ops.sender import TargetResolver

    found = []
    async with TargetResolver(scope.home, scope.via, scope.mesh, scope.operator_key, say) as resolver:
        for word in words:
            try:
                if not is_term(word):
                    await resolver.resolve(word)
            except Refused as why:
                if why.code != "unknown":
                    raise
                found.append(word)
    return found


def _unknown_service(name: str, known: Iterable[str]) -> Refused:
    from tui.model.did_you_mean import suggest

    near = suggest(name.rpartition(":")[2], known)
    hint = f"did you mean {near}?" if near else "`qd nodes` and `qd services --all` list both"
    return Refused("unknown", f"{name}: neither a node nor a service; {hint}")


@click.command()
@some_nodes
@click.option(
    "--by",
    type=click.Choice(["cpu", "mem"]),
    default="cpu",
    envvar="QD_BY",
    help="Sort by CPU (cpu) or memory (mem).",
)
@scoped("limit", limit="How many processes to show. Default: 20.")
def top(scope: Scope, nodes: tuple[str, ...], by: str) -> int:
    """List the processes that use the most CPU or memory, on all hosts or on those of NODEs.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd top web-1 --by mem
    """
    limit = 20 if scope.more["limit"] is None else scope.more["limit"]
    key = "mem_bytes" if by == "mem" else "cpu"

    async def ask(client: Client, ids: Sequence[str] | None) -> dict[str, Any]:
        return await client.processes(scope.mesh, ids, by, min(limit, MOST_OF_A_NODE))

    def most(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        once = {(row.get("boot") or row.get("node_id"), row.get("pid")): row for row in reversed(rows)}
        return sorted(once.values(), key=lambda row: -(row.get(key) or 0))[:limit]

    async def show() -> int:
        found = await collect(scope, nodes, ask)
        rows = most(found.rows(PROCESS_KEYS))
        return found.show(scope, rows, "" if scope.json else _processes_table(rows))

    return run(show())


@dataclass(frozen=True)
class Found:
    """Answers about the hosts that were asked."""

    answers: list[dict[str, Any]]
    away: set[str]
    """Names of the nodes that are gone."""
    by_name: bool
    """True if the nodes were selected."""

    def rows(self, keys: Sequence[str]) -> list[dict[str, Any]]:
        """Returns the rows of all answers, each with these keys."""
        return [with_promised_keys(row, keys) for answer in self.answers for row in answer["rows"]]

    def show(self, scope: Scope, rows: list[dict[str, Any]], text: str) -> int:
        """Prints the rows, or the text for people, and what hosts did not tell. Returns 3 if a selected node doesn't
        answer."""
        if scope.json:
            document(rows)
        else:
            out(text)
        return UNREACHABLE if self.tell_missing() and self.by_name else OK

    def tell_missing(self) -> list[str]:
        """Prints which nodes did not answer and what the others can't report. Returns the names of the former."""
        answers = [{"silent": list(self.away)}, *self.answers]
        tell_silent(*answers)
        notes: dict[str, list[str]] = {}
        for note in (note for answer in self.answers for note in answer.get("notes") or ()):
            notes.setdefault(str(note.get("text")), []).append(str(note.get("node")))
        for note_text, by in notes.items():
            rest = len(by) - NAMED
            say(f"{', '.join(by[:NAMED])}{f' and {rest} more' if rest > 0 else ''}: {note_text}")
        return sorted({name for answer in answers for name in answer.get("silent") or ()})


async def collect(
    scope: Scope,
    nodes: Sequence[str],
    ask: Callable[[Client, Sequence[str] | None], Awaitable[dict[str, Any]]],
) -> Found:
    """Asks all nodes, or the selected ones, each through an agent that sees it."""
    if nodes:
        return Found(*await _ask_each(scope, nodes, ask), True)
    async with await scope.attach() as client:
        if scope.mesh is not None:
            await known_meshes(client, scope.mesh)
        answers, away = [await ask(client, None)], set[str]()
        if not answers[0]["rows"]:
            await tell_hidden(client, scope.mesh)
        mesh_of = {row["name"]: row["mesh"] for row in await client.nodes()} if answers[0]["silent"] else {}
    if elsewhere := [name for name in answers[0]["silent"] if mesh_of.get(name) != client.mesh]:
        answers[0] |= Unanswered.read(answers[0]).without(elsewhere).fields()
        more, away = await _ask_each(scope, elsewhere, ask)
        answers += more
    return Found(answers, away, False)


async def _ask_each(
    scope: Scope,
    nodes: Sequence[str],
    ask: Callable[[Client, Sequence[str] | None], Awaitable[dict[str, Any]]],
) -> tuple[list[dict[str, Any]], set[str]]:
    """Returns the rows of the selected nodes, each asked through an agent of its own mesh if there is one; and the nodes
    that are gone."""
    from tui.ops.sender import TargetResolver

    async with TargetResolver(scope.home, scope.via, scope.mesh, scope.operator_key, say) as resolver:
        if any(map(is_term, nodes)):
            selection = await select_targets(
                resolver, str(click.get_current_context().info_name), nodes, scope.mesh, acts=False
            )
            targets = selection.targets
            if selection.elsewhere:
                say(selection.elsewhere)
        else:
            targets = [await resolver.resolve(node) for node in nodes]
        found = {
            target.id: target for target in [await resolver.near(await resolver.updated(t)) for t in targets]
        }
        ways: dict[int, tuple[Client, list[str]]] = {}
        for target in found.values():
            ways.setdefault(id(target.client), (target.client, []))[1].append(target.id)
        answers = await asyncio.gather(*(ask(client, ids) for client, ids in ways.values()))
        return list(answers), {t.name for t in found.values() if t.state in ("dead", "leaving")}


def _services_table(rows: Sequence[Mapping[str, Any]]) -> str:
    from agent.core.views.services import services_lines
    from tui.cli.text_table import table

    head, *body = services_lines(rows)
    return table(head, body) if body else ""


def _all_well(rows: Sequence[Mapping[str, Any]]) -> str:
    """Returns how many services run on hosts where none is in trouble."""
    from agent.core.views.services import once_per_host

    count = sum(row.get("state") == "running" for row in once_per_host(rows))
    if not count:
        return "no services run"
    return f"{f'all {count} services run' if count > 1 else 'the only service runs'}; --all lists them"


def _processes_table(rows: Sequence[Mapping[str, Any]]) -> str:
    from agent.core.views.services import processes_lines
    from tui.cli.text_table import table

    head, *body = processes_lines(rows)
    return table(head, body) if body else "no processes"
