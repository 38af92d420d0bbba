"""Selects the nodes of a command: names and `all` add nodes, filter terms narrow. In a command that changes something, a
filter stays within one mesh, and leaves out consoles and workstations that aren't named."""

from __future__ import annotations

import logging
import socket
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import click

from agent.core.lists.nodes import decode_node
from agent.core.restrictions import Effect, allows
from agent.spec.selector import ALL_HOSTS
from discovery.errors import QuarterdeckError, Refused
from discovery.wording import some_names
from tui.cli.mesh_client import default_mesh
from tui.cli.send_op import Missed
from tui.client.all_nodes import list_all_nodes
from tui.exit_codes import UNREACHABLE, USAGE, Fail, error_line, status_of, text_of
from tui.ops.op_result import blank_result
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from agent.core.lists.nodes import ListedNode
    from agent.views.locator import Locator
    from agent.views.node_row import NodeRow
    from tui.client.client import Client
    from tui.ops.sender import Target, TargetResolver

logger = logging.getLogger(__name__)

MARKS = ":><="
CONSOLE = "console"
EVERY_HOST = f"!kind:{CONSOLE}"
NAMED_IN_A_MESH = 5
"""At most this many nodes of another mesh are named; of more only the number is."""


@dataclass(frozen=True)
class Selection:
    """The nodes that the words of a command select."""

    targets: list[Target]
    missed: Missed
    host_filter: Locator | None = None
    """The filter that has selected the targets, without terms for `all`. None if each target was named."""


def is_term(word: str) -> bool:
    """Returns True if a word is a filter term; all others are names and addresses."""
    return word[:1] in ("!", "/", '"', "@") or (any(mark in word for mark in MARKS) and not _is_ipv6(word))


def selects_group(word: str) -> bool:
    """Returns True if a word can select several hosts."""
    return is_term(word) or word == ALL_HOSTS


def _is_ipv6(word: str) -> bool:
    """Returns True for an IPv6 address, also one with a user before it."""
    try:
        socket.inet_pton(socket.AF_INET6, word.rpartition("@")[2].partition("%")[0])
    except (OSError, ValueError):
        return False
    return True


def require_names(verb: str, words: Sequence[str]) -> None:
    """Raises a usage error if a word is a filter. For commands that can't be undone."""
    for word in filter(is_term, words):
        text = f"{verb} {word}: takes node names, not filters; `qd view 'fleet {word}'` lists the names"
        raise Fail(USAGE, text)


async def select_targets(
    resolver: TargetResolver,
    verb: str,
    words: Sequence[str],
    mesh: str | None,
    *,
    acts: bool = True,
    in_all_meshes: bool = False,
    away_hint: str = "",
    confirm_with: Scope | None = None,
    effect: Effect | None = None,
    can_queue: bool = False,
) -> Selection:
    """Returns the nodes that names and filters select. Names that match none are printed.

    `acts` is False for a command that only reads: its filters select every node that they match, in all meshes.
    `in_all_meshes` has only the latter effect. `away_hint` says what can be done about a node that is away.
    A command that changes something passes its scope as `confirm_with`; see `confirm_added_hosts`.
    A filter skips the nodes that refuse the command's `effect`. If the command `can_queue` for offline hosts, `all`
    selects those too.
    """
    terms = [word for word in words if is_term(word)]
    names = [word for word in words if not is_term(word)]
    selects_all = ALL_HOSTS in names and await means_all_hosts(resolver, verb, mesh, acts=acts)
    if selects_all:
        names = [name for name in names if name != ALL_HOSTS]
    has_only_names = bool(names) and not terms and not selects_all
    if has_only_names:  # before the views are loaded, which takes longer than to ask the nodes
        return Selection(*await resolve_targets(resolver, verb, names, away_hint=away_hint))

    from agent.views.registry import VIEWS
    from tui.cli.host_filters import confirm_added_hosts, warn_of_unknown_exclusions
    from tui.model.did_you_mean import suggest_correction

    locator = _parse_filter(verb, terms)
    named: list[Target] = []
    missed: Missed = []
    if names:
        named, missed = await resolve_targets(resolver, verb, names, away_hint=away_hint)
    is_named = bool(names) and not selects_all
    if is_named:
        candidates = _Candidates(named)
    else:
        candidates = await _find_candidates(
            resolver,
            verb,
            locator,
            mesh,
            named_ids={target.id for target in named},
            hosts_only=acts or selects_all,
            in_all_meshes=in_all_meshes or not acts,
        )
    skipped_offline = ""
    if can_queue and selects_all:
        named += candidates.offline
    elif candidates.offline:
        from tui.ops.prepare.left_out import describe_offline  # late: most scripts never need that package

        skipped_offline = describe_offline(target.name for target in candidates.offline)
    by_id = {target.id: target for target in (*candidates.targets, *named)}
    seen = [target.row.data for target in by_id.values() if target.row is not None]
    kept = list(by_id.values())
    if terms or selects_all:
        kept = [by_id[row.id] for row in VIEWS["fleet"].select_rows(seen, locator)]
        kept.sort(key=named.index if is_named else _name)
    if not is_named:
        # If the filter matches only such nodes, they stay selected, so that their refusals tell the user why.
        kept = without_refusing(kept, effect) or kept
    if not kept and not missed:
        hint = (
            skipped_offline
            or candidates.left_out
            or candidates.elsewhere
            or suggest_correction(VIEWS["fleet"], seen, locator)
            or "`qd nodes` lists all nodes"
        )
        raise Fail(USAGE, f"{verb} {' '.join(words)}: no node is selected; {hint}")
    if skipped_offline:  # said here, because a script gets no preview
        print_notice(f"{verb}: {skipped_offline}")
    if terms and confirm_with is not None:
        await warn_of_unknown_exclusions(resolver, verb, locator)
        confirm_added_hosts(confirm_with, verb, locator, [target.row.data for target in kept if target.row])
    if candidates.elsewhere:
        print_notice(candidates.elsewhere)
    return Selection(kept, missed, None if is_named else locator)


async def select_for_reading(
    resolver: TargetResolver, nodes: Sequence[str], mesh: str | None, effect: Effect | None, *, gone_too: bool
) -> list[Target]:
    """Returns the nodes that a list is about. `gone_too` also accepts the names of nodes that have left."""
    from tui.ops.sender import unlisted_target

    if any(map(selects_group, nodes)):
        command = str(click.get_current_context().info_name)
        selection = await select_targets(resolver, command, nodes, mesh, acts=False, effect=effect)
        return [await resolver.near(await resolver.updated(target)) for target in selection.targets]
    found = []
    for name in nodes:
        try:
            found.append(await resolver.near(await resolver.updated(await resolver.resolve(name))))
        except Refused as error:
            if error.code != "gone" or not gone_too:
                raise
            client, missing = await resolver.missing(name)
            found.append(unlisted_target(missing, client))
    return found


async def means_all_hosts(resolver: TargetResolver, verb: str, mesh: str | None, *, acts: bool) -> bool:
    """Returns False if a host is named `all`. Raises if a command that `acts` could mean a host whose name begins so."""
    rows = await list_all_nodes(await resolver.of(mesh), mesh)
    similar = sorted(row.name for row in rows if row.name.startswith(ALL_HOSTS))
    if ALL_HOSTS in similar:
        logger.debug("`all` is the name of a host")
        return False
    if similar and acts:
        # Up to 0.6.0 the word selected that host, like any prefix. A script must not start to act on all hosts.
        raise Fail(
            USAGE,
            f"{verb} {ALL_HOSTS}: this is also the beginning of {some_names(similar)}; "
            f"write the full name for one host, or '{EVERY_HOST}' for all hosts",
        )
    return True


def _parse_filter(verb: str, terms: Sequence[str]) -> Locator:
    from agent.views.host_terms import comma_warning
    from agent.views.registry import VIEWS, LocatorError, parse_locator

    try:
        locator = parse_locator(" ".join(["fleet", *terms]))
        VIEWS["fleet"].select_rows((), locator)
    except LocatorError as error:
        raise Fail(USAGE, f"{verb} {' '.join(terms)}: {error.text}; see `qd view --help`") from error
    warning = comma_warning(locator)
    if warning:
        print_notice(f"{verb}: {warning}")
    return locator


@dataclass(frozen=True)
class _Candidates:
    """The nodes that a filter chooses from, and the matching nodes that it can't select."""

    targets: list[Target]
    offline: Sequence[Target] = ()
    left_out: str = ""
    elsewhere: str = ""


async def _find_candidates(
    resolver: TargetResolver,
    verb: str,
    locator: Locator,
    mesh: str | None,
    *,
    named_ids: Collection[str],
    hosts_only: bool,
    in_all_meshes: bool,
) -> _Candidates:
    from tui.ops.sender import target_of

    client = await resolver.of(locator.mesh)
    named_mesh = locator.mesh or mesh
    if named_mesh is not None:
        meshes = [named_mesh]
    elif in_all_meshes:
        meshes = await client.mesh_names()
    else:
        meshes = [await default_mesh(client, verb)]
    response = await client.nodes_answer(named_mesh)
    rows = [row for row in map(decode_node, response["rows"]) if row.mesh in meshes and row.state]
    able = _filtered(resolver, rows, locator, hosts_only)

    offline = []
    away = response.get("away")
    if hosts_only and away and away["count"]:
        offline_rows = await _offline_rows(client, meshes, rows)
        matching = _matching(_filtered(resolver, offline_rows, locator, hosts_only), locator)
        matching_ids = {node.id for node in matching}
        offline = [target_of(row, client) for row in offline_rows if row.id in matching_ids]
    elsewhere = ""
    if named_mesh is None:
        elsewhere = await matches_elsewhere(resolver, meshes, locator, hosts_only, named_ids)
    able_ids = {row.id for row in able}
    left_out = _left_out([row for row in rows if row.id not in able_ids], locator)
    return _Candidates([target_of(row, client) for row in able], offline, left_out, elsewhere)


def without_refusing(targets: Sequence[Target], effect: Effect | None) -> list[Target]:
    """Returns the targets whose restriction allows the effect."""
    kept = []
    for target in targets:
        if target.row is None or allows(target.row.restriction, effect):
            kept.append(target)
        else:
            logger.debug("skipping %s: its restriction refuses this command", target.name)
    return kept


async def near_targets(resolver: TargetResolver, selection: Selection) -> list[Target]:
    """Returns the selected nodes by name, each through an agent of its own mesh if there is one."""
    return sorted([await resolver.near(target) for target in selection.targets], key=_name)


def _name(target: Target) -> tuple[str, str]:
    return target.mesh, target.name


def _filtered(
    resolver: TargetResolver, rows: Sequence[ListedNode], locator: Locator, acts: bool
) -> list[ListedNode]:
    """Returns the rows that a filter may select: a command that acts leaves out workstations, and also consoles, unless
    the filter says which kinds it means."""
    from tui.client.workstations import Workstations

    if not acts:
        return list(rows)
    workstations = Workstations(resolver.home)
    found = [row for row in rows if not workstations.has(row)]
    if any(term.column == "kind" for term in locator.terms):
        return found
    return [row for row in found if row.kind != CONSOLE]


def _matching(nodes: Sequence[ListedNode], locator: Locator) -> list[NodeRow]:
    from agent.views.registry import VIEWS

    return VIEWS["fleet"].select_rows((node.data for node in nodes), locator)


def _left_out(rows: Sequence[ListedNode], locator: Locator) -> str:
    """Says which of these nodes, which filters leave out, match the filter; empty if none does."""

    names = sorted(node.name for node in _matching(rows, locator))
    if not names:
        return ""
    some = ", ".join(names[:NAMED_IN_A_MESH]) + " …" * (len(names) > NAMED_IN_A_MESH)
    return f"filters exclude consoles and workstations; select {some} by name"


async def _offline_rows(
    client: Client, meshes: Sequence[str], members: Sequence[ListedNode]
) -> list[ListedNode]:
    """Returns the offline nodes of `meshes` that are no longer in the member list, so that no filter selects them."""
    member_ids = {row.id for row in members}
    rows = await list_all_nodes(client, meshes[0] if len(meshes) == 1 else None)
    offline = [row for row in rows if row.away and row.mesh in meshes]
    return [row for row in offline if row.id not in member_ids]


async def matches_elsewhere(
    resolver: TargetResolver,
    meshes: Sequence[str],
    locator: Locator,
    acts: bool,
    named_ids: Collection[str] = (),
) -> str:
    """Says which nodes of other meshes match the filter: a person who sees several meshes expects them, too."""

    listed = await resolver.rows(await resolver.first())
    rows = [row for row in listed if row.mesh not in meshes and row.state]
    found: dict[str, list[str]] = {}
    for node in _matching(_filtered(resolver, rows, locator, acts), locator):
        if node.id not in named_ids:
            found.setdefault(node.mesh, []).append(node.name)
    if not found:
        return ""
    texts = []
    for mesh, names in sorted(found.items()):
        some = ", ".join(sorted(names)) if len(names) <= NAMED_IN_A_MESH else f"{len(names)} nodes"
        texts.append(f"{some} of mesh {mesh}")
    return f"the filter also matches {' and '.join(texts)}: select them with --mesh {min(found)}"


async def resolve_targets(
    resolver: TargetResolver,
    verb: str,
    texts: Sequence[str],
    resolve: Callable[[str], Awaitable[Target]] | None = None,
    *,
    away_hint: str = "",
) -> tuple[list[Target], Missed]:
    """Returns the targets, each once, and the names that couldn't be resolved. `resolve` finds the target of a text that
    isn't only a node's name.

    An unknown or ambiguous name is reported before anything is asked or sent. The other targets are handled all the
    same.
    """
    targets: dict[tuple[str, str], Target] = {}
    missed = []
    await resolver.first()
    for text in dict.fromkeys(texts):
        try:
            target = await (resolve or resolver.resolve)(text)
        except QuarterdeckError as error:
            status = status_of(error)
            if status == USAGE and len(texts) == 1:
                raise
            result = "unreachable" if status == UNREACHABLE else "refused"
            explanation = "; ".join(filter(None, (str(error), away_hint if status == UNREACHABLE else "")))
            missed.append((explanation, status, blank_result(verb, text, result, explanation)))
            click.echo(
                error_line(explanation if status == UNREACHABLE else text_of(error), status, verb), err=True
            )
            continue
        targets.setdefault((target.id, target.name), target)
    return list(targets.values()), missed
