"""Selects a command's target nodes: names and `all` add nodes, and filter terms narrow the selection.

For a command that makes changes, a filter covers only one mesh, and skips consoles and workstations unless they are
named.
"""

from __future__ import annotations  # noqa: TID251

import logging
import socket
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass

import click
import msgspec

from agent.protocol.lists.nodes import ListedNode
from agent.protocol.restrictions import Effect, allows
from agent.spec.selector import ALL_HOSTS
from discovery.errors import QuarterdeckError, Refused
from discovery.wording import some_names
from tui.cli.mesh_choice import require_mesh
from tui.cli.mesh_client import default_mesh
from tui.cli.send_op import UnresolvedName
from tui.client.all_nodes import list_all_nodes
from tui.client.workstations import may_be_workstation
from tui.exit_codes import UNREACHABLE, USAGE, Fail, error_line, status_of, text_of
from tui.ops.op_result import blank_result
from tui.ops.scope import print_notice
lazy from agent.views.filters.locator import Locator
lazy from agent.views.fleet.node_row import NodeRow
lazy from agent.views.registry import VIEWS, LocatorError, parse_locator
lazy from tui.cli.host_filters import refuse_unknown_exclusions
lazy from tui.client.client import Client
lazy from tui.model.user_input.did_you_mean import suggest_correction
lazy from tui.ops.prepare.left_out import describe_offline, describe_read_only
lazy from tui.ops.sender import Target, TargetResolver, target_of

logger = logging.getLogger(__name__)

FILTER_OPERATORS = ":><="
CONSOLE = "console"
EVERY_HOST = f"!kind:{CONSOLE}"
HINT_NAMES_MAX = 5
"""Maximum number of node names that a hint lists."""


class Selection(msgspec.Struct, frozen=True):
    """The nodes that a command's arguments select, and the names that couldn't be resolved."""

    targets: list[Target]
    missed: list[UnresolvedName]
    host_filter: Locator | None = None
    """The filter that selected the targets. It is empty for `all`, and None if every target was named."""


def is_term(word: str) -> bool:
    """Returns True if an argument is a filter term, such as `state:dead`, rather than a name or address."""
    return word[:1] in ("!", "/", '"', "@") or (
        any(mark in word for mark in FILTER_OPERATORS) and not _is_ipv6(word)
    )


def selects_group(word: str) -> bool:
    """Returns True if a word can select several hosts."""
    return is_term(word) or word == ALL_HOSTS


def _is_ipv6(word: str) -> bool:
    """Returns True for an IPv6 address, with or without a `user@` prefix."""
    try:
        socket.inet_pton(socket.AF_INET6, word.rpartition("@")[2].partition("%")[0])
    except OSError, ValueError:
        return False
    return True


def require_names(verb: str, words: Sequence[str]) -> None:
    """Raises a usage error if an argument is a filter, because irreversible commands accept only node names."""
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
    effect: Effect | None = None,
    can_queue: bool = False,
) -> Selection:
    """Returns the nodes that the names and filters in `words` select. Prints an error for each unresolved name.

    - `acts`: True if the command makes changes. If False, filters match all kinds of nodes in all meshes.
    - `in_all_meshes`: applies filters to all meshes even if the command makes changes.
    - `away_hint`: text to append to the error about an offline node.
    - `effect`: what the command does on a node, such as running programs. Filters skip nodes that forbid it.
    - `can_queue`: makes `all` include offline hosts, for a command that can be queued.
    """
    names, terms, selects_all = await _split_arguments(resolver, verb, words, mesh, acts=acts)
    if names and not selects_all:
        return await _select_named(resolver, verb, words, names, terms, away_hint, acts=acts)

    locator = _parse_filter(verb, terms)
    if selects_all and acts and not in_all_meshes and (locator.mesh or mesh) is None:
        require_mesh(click.get_current_context().obj)
    named, missed = await resolve_targets(resolver, verb, names, away_hint=away_hint)
    candidates = await _find_candidates(
        resolver,
        verb,
        locator,
        mesh,
        named_ids={target.id for target in named},
        hosts_only=acts or selects_all,
        in_all_meshes=in_all_meshes or not acts,
    )
    candidates.add(named)
    if can_queue and selects_all:
        candidates.add(candidates.offline)
        candidates.offline = ()

    selected = candidates.targets
    if words:
        selected = sorted(_apply_filter(selected, locator), key=_mesh_and_name)
    selection = Selection(_skip_restricted(verb, selected, named, effect), missed, locator)
    await _check_selection(resolver, verb, words, selection, candidates, locator, acts=acts)
    return selection


async def _split_arguments(
    resolver: TargetResolver, verb: str, words: Sequence[str], mesh: str | None, *, acts: bool
) -> tuple[list[str], list[str], bool]:
    """Returns (node names, filter terms, True if the keyword `all` was given)."""
    terms = [word for word in words if is_term(word)]
    names = [word for word in words if not is_term(word)]
    selects_all = ALL_HOSTS in names and await means_all_hosts(resolver, verb, mesh, acts=acts)
    if selects_all:
        names = [name for name in names if name != ALL_HOSTS]
    return names, terms, selects_all


async def _select_named(
    resolver: TargetResolver,
    verb: str,
    words: Sequence[str],
    names: Sequence[str],
    terms: Sequence[str],
    away_hint: str,
    *,
    acts: bool,
) -> Selection:
    """Returns the named nodes that match the filter terms, in the order in which they were named."""
    if not terms:  # Avoids importing the views, which takes longer than querying the nodes.
        return Selection(*await resolve_targets(resolver, verb, names, away_hint=away_hint))

    locator = _parse_filter(verb, terms)
    named, missed = await resolve_targets(resolver, verb, names, away_hint=away_hint)
    selection = Selection(sorted(_apply_filter(named, locator), key=named.index), missed)
    await _check_selection(resolver, verb, words, selection, _Candidates(named), locator, acts=acts)
    return selection


def _skip_restricted(
    verb: str, matches: list[Target], named: Sequence[Target], effect: Effect | None
) -> list[Target]:
    """Returns `matches` without the nodes that forbid `effect`, such as running programs. Prints the skipped hosts.

    A node that the user has also `named` stays selected, so that its refusal makes the command fail.
    """
    kept_ids = {target.id for target in (*without_restricted(matches, effect), *named)}
    kept = [target for target in matches if target.id in kept_ids]
    if not kept:
        return matches  # so that the user sees why they refuse
    skipped = (target for target in matches if target.id not in kept_ids)
    read_only = [target.name for target in skipped if target.row and target.row.read_only]
    if read_only:
        print_notice(f"{verb}: {describe_read_only(read_only)}")
    return kept


def _apply_filter(targets: Sequence[Target], locator: Locator) -> list[Target]:
    """Returns the targets that match the filter. A target without a row in the node list never matches."""
    by_id = {target.id: target for target in targets}
    rows = [target.row for target in by_id.values() if target.row is not None]
    return [by_id[node.id] for node in _matching(rows, locator)]


async def _check_selection(
    resolver: TargetResolver,
    verb: str,
    words: Sequence[str],
    selection: Selection,
    candidates: _Candidates,
    locator: Locator,
    *,
    acts: bool,
) -> None:
    """Prints warnings about the nodes that a filter selected or skipped, such as offline hosts.

    Raises Fail if no node is selected, or if a command that makes changes (`acts`) excludes an unknown host.
    """
    if not selection.targets and not selection.missed:
        raise Fail(
            USAGE, f"{verb} {' '.join(words)}: no node is selected; {candidates.no_match_hint(locator)}"
        )
    offline_notice = candidates.offline_notice()
    if offline_notice:  # printed here, because a script gets no preview
        print_notice(f"{verb}: {offline_notice}")
    if acts and any(map(is_term, words)):
        await refuse_unknown_exclusions(resolver, verb, locator)
    if candidates.elsewhere:
        print_notice(candidates.elsewhere)


async def select_for_reading(
    resolver: TargetResolver, nodes: Sequence[str], mesh: str | None, effect: Effect | None, *, gone_too: bool
) -> list[Target]:
    """Returns the nodes to query for a list. With `gone_too`, the names of nodes that have left are accepted too."""
    if any(map(selects_group, nodes)):
        command = str(click.get_current_context().info_name)
        selection = await select_targets(resolver, command, nodes, mesh, acts=False, effect=effect)
        return [await resolver.ready_for_reading(target) for target in selection.targets]
    targets = []
    for name in nodes:
        try:
            targets.append(await resolver.ready_for_reading(await resolver.resolve(name)))
        except Refused as error:
            if error.code != "gone" or not gone_too:
                raise
            targets.append(await resolver.offline_target(name))
    return targets


async def means_all_hosts(resolver: TargetResolver, verb: str, mesh: str | None, *, acts: bool) -> bool:
    """Returns True if the argument `all` means all hosts, and False if a host has that name.

    For a command that makes changes (`acts`), raises a usage error if `all` is also the prefix of a host name.
    """
    rows = await list_all_nodes(await resolver.client_for_mesh(mesh), mesh)
    similar = sorted(row.name for row in rows if row.name.startswith(ALL_HOSTS))
    if ALL_HOSTS in similar:
        logger.debug("`all` is the name of a host")
        return False
    if similar and acts:
        # The word may be meant as a prefix of that host's name, and must then not select all hosts.
        raise Fail(
            USAGE,
            f"{verb} {ALL_HOSTS}: this is also the beginning of {some_names(similar)}; "
            f"write the full name for one host, or '{EVERY_HOST}' for all hosts",
        )
    return True


def _parse_filter(verb: str, terms: Sequence[str]) -> Locator:
    try:
        locator = parse_locator(" ".join(["fleet", *terms]))
        VIEWS["fleet"].select_rows((), locator)
    except LocatorError as error:
        raise Fail(USAGE, f"{verb} {' '.join(terms)}: {error.text}; see `qd view --help`") from error
    return locator


@dataclass
class _Candidates:
    """The nodes that a filter may select, plus hints about matching nodes that are excluded, e.g. as offline."""

    targets: list[Target]
    offline: Sequence[Target] = ()
    """Matching hosts that are skipped because they are offline."""
    left_out: str = ""
    """A hint about matching consoles and workstations, or an empty string."""
    elsewhere: str = ""
    """A hint about matching nodes in other meshes, or an empty string."""

    def add(self, targets: Sequence[Target]) -> None:
        """Adds candidates, replacing any with the same id."""
        by_id = {target.id: target for target in (*self.targets, *targets)}
        self.targets = list(by_id.values())

    def offline_notice(self) -> str:
        if not self.offline:
            return ""

        return describe_offline(target.name for target in self.offline)

    def no_match_hint(self, locator: Locator) -> str:
        """Returns the most specific explanation of why the filter selected no node."""
        rows = [target.row for target in self.targets if target.row is not None]
        return (
            self.offline_notice()
            or self.left_out
            or self.elsewhere
            or suggest_correction(VIEWS["fleet"], rows, locator)
            or "`qd nodes` lists all nodes"
        )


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
    """Returns the nodes to which the filter `locator` will be applied, with hints about matches that are excluded.

    A match is excluded if it is offline, in a mesh that isn't searched, or, with `hosts_only`, a console or
    workstation. `named_ids` are the nodes that the user also selected by name.
    """
    client = await resolver.client_for_mesh(locator.mesh)
    named_mesh = locator.mesh or mesh
    if named_mesh is not None:
        meshes = [named_mesh]
    elif in_all_meshes:
        meshes = await client.mesh_names()
    else:
        meshes = [await default_mesh(client, verb)]
    response = await client.nodes_response(named_mesh)
    rows = [row for row in map(ListedNode.decode, response["rows"]) if row.mesh in meshes and row.state]
    selectable = _selectable_rows(rows, locator, hosts_only)

    offline = []
    away = response.get("away")  # the count and names of offline nodes
    if hosts_only and away and away["count"]:
        offline = await _dropped_hosts(client, meshes, rows, locator)
    elsewhere = ""
    if named_mesh is None:
        elsewhere = await other_meshes_hint(resolver, meshes, locator, hosts_only, named_ids)
    selectable_ids = {row.id for row in selectable}
    left_out = _excluded_nodes_hint([row for row in rows if row.id not in selectable_ids], locator)
    return _Candidates([target_of(row, client) for row in selectable], offline, left_out, elsewhere)


async def _dropped_hosts(
    client: Client, meshes: Sequence[str], members: Sequence[ListedNode], locator: Locator
) -> list[Target]:
    """Returns the offline hosts that match the filter, but are no longer in the member list `members`.

    Filters select only members, and that list drops a host some time after it has gone offline.
    """
    member_ids = {row.id for row in members}
    known = await list_all_nodes(client, meshes[0] if len(meshes) == 1 else None)
    dropped = [row for row in known if row.away and row.mesh in meshes and row.id not in member_ids]
    hosts = _selectable_rows(dropped, locator, hosts_only=True)
    matching_ids = {node.id for node in _matching(hosts, locator)}
    return [target_of(row, client) for row in dropped if row.id in matching_ids]


def without_restricted(targets: Sequence[Target], effect: Effect | None) -> list[Target]:
    """Returns `targets` without the restricted nodes that refuse `effect`, such as running programs."""
    allowed = []
    for target in targets:
        if target.row is None or allows(target.row.restriction, effect):
            allowed.append(target)
        else:
            logger.debug("skipping %s: its restriction refuses this command", target.name)
    return allowed


async def targets_via_own_mesh(resolver: TargetResolver, selection: Selection) -> list[Target]:
    """Returns the selected targets sorted by mesh and name, each with a client in its own mesh if possible."""
    return sorted([await resolver.via_own_mesh(target) for target in selection.targets], key=_mesh_and_name)


def _mesh_and_name(target: Target) -> tuple[str, str]:
    return target.mesh, target.name


def _selectable_rows(rows: Sequence[ListedNode], locator: Locator, hosts_only: bool) -> list[ListedNode]:
    """Returns the rows that a filter may select.

    `hosts_only` excludes workstations, and also consoles unless the filter has a condition on `kind`.
    """
    if not hosts_only:
        return list(rows)
    remaining = [row for row in rows if not may_be_workstation(row)]
    if any(term.column == "kind" for term in locator.terms):
        return remaining
    return [row for row in remaining if row.kind != CONSOLE]


def _matching(nodes: Sequence[ListedNode], locator: Locator) -> list[NodeRow]:
    return VIEWS["fleet"].select_rows(nodes, locator)


def _excluded_nodes_hint(rows: Sequence[ListedNode], locator: Locator) -> str:
    """Returns a hint that names the excluded consoles and workstations that match the filter, or an empty string."""
    names = sorted(node.name for node in _matching(rows, locator))
    if not names:
        return ""
    names_text = ", ".join(names[:HINT_NAMES_MAX])
    if len(names) > HINT_NAMES_MAX:
        names_text += " …"
    return f"filters exclude consoles and workstations; select {names_text} by name"


async def other_meshes_hint(
    resolver: TargetResolver,
    meshes: Sequence[str],
    locator: Locator,
    hosts_only: bool,
    named_ids: Collection[str] = (),
) -> str:
    """Returns a hint about nodes outside `meshes` that also match the filter, or an empty string."""
    listed = await resolver.rows(await resolver.primary_client())
    rows = [row for row in listed if row.mesh not in meshes and row.state]
    names_by_mesh: dict[str, list[str]] = {}
    for node in _matching(_selectable_rows(rows, locator, hosts_only), locator):
        if node.id not in named_ids:
            names_by_mesh.setdefault(node.mesh, []).append(node.name)
    if not names_by_mesh:
        return ""
    texts = []
    for mesh, names in sorted(names_by_mesh.items()):
        names_text = ", ".join(sorted(names)) if len(names) <= HINT_NAMES_MAX else f"{len(names)} nodes"
        texts.append(f"{names_text} of mesh {mesh}")
    return f"the filter also matches {' and '.join(texts)}: select them with --mesh {min(names_by_mesh)}"


async def resolve_targets(
    resolver: TargetResolver,
    verb: str,
    texts: Sequence[str],
    resolve: Callable[[str], Awaitable[Target]] | None = None,
    *,
    away_hint: str = "",
) -> tuple[list[Target], list[UnresolvedName]]:
    """Resolves names, and returns (unique targets, unresolved names). `resolve` replaces the default node lookup.

    Each failure is printed immediately, and doesn't affect the other names. If the only name is unknown or ambiguous,
    its error is raised instead.
    """
    targets: dict[tuple[str, str], Target] = {}
    missed = []
    await resolver.primary_client()
    for text in dict.fromkeys(texts):
        try:
            target = await (resolve or resolver.resolve)(text)
        except QuarterdeckError as error:
            status = status_of(error)
            if status == USAGE and len(texts) == 1:
                raise
            if status == UNREACHABLE:
                result = "unreachable"
                explanation = "; ".join(filter(None, (str(error), away_hint)))
                message = explanation
            else:
                result = "refused"
                explanation = str(error)
                message = text_of(error)
            missed.append(UnresolvedName(status, blank_result(verb, text, result, explanation)))
            click.echo(error_line(message, status, verb), err=True)
            continue
        targets.setdefault((target.id, target.name), target)
    return list(targets.values()), missed
