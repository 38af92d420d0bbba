"""Explains which hosts an operation's selection leaves out, such as offline hosts. Pure."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from agent.spec.selector import ALL_HOSTS
from agent.views.filters.locator import Locator
from agent.views.registry import VIEWS
from discovery.wording import some_names
from tui.ops.prepare.operations import FleetView, HostChoice

NAMED_MAX = 20


def describe_left_out(choice: HostChoice, target_ids: Sequence[str], view: FleetView) -> tuple[str, ...]:
    """Returns one sentence for each reason why hosts are left out."""
    sentences = [describe_offline(choice.offline), describe_read_only(choice.read_only)]
    if choice.host_filter is not None:
        sentences.append(_describe_other_kinds(choice.host_filter, target_ids, view))
    return tuple(filter(None, sentences))


def describe_offline(names: Iterable[str]) -> str:
    """Returns a sentence about skipped offline hosts, or an empty string if there are none."""
    listed = some_names(sorted(names), NAMED_MAX)
    return f"the selection skips offline hosts: {listed}" if listed else ""


def describe_read_only(names: Iterable[str]) -> str:
    """Returns a sentence about skipped read-only hosts, or an empty string if there are none."""
    listed = some_names(sorted(names), NAMED_MAX)
    return f"the selection skips read-only hosts: {listed}" if listed else ""


def _describe_other_kinds(locator: Locator, target_ids: Sequence[str], view: FleetView) -> str:
    """Returns a sentence naming the hosts that the filter `locator` excludes only because of their kind.

    For example, `kind:compute` excludes gateways. Returns an empty string if there are no such hosts.
    """
    # Drop the terms that test the column `kind`. `term.kind` is unrelated: it is the type of the term, and a term
    # that tests a tag named "kind" stays.
    other_terms = tuple(term for term in locator.terms if term.column != "kind" or term.kind == "tag")
    if other_terms == locator.terms:
        return ""
    targets = set(target_ids)
    meshes = {row.mesh for row in view.find_rows(target_ids)}
    other_hosts = [
        row.fields
        for row in view.rows.values()
        if row.is_host and row.mesh in meshes and row.id not in targets
    ]
    fleet = VIEWS["fleet"]
    # Compare what the filter selects with and without the dropped terms.
    matching_ids = {row.id for row in fleet.select_rows(other_hosts, locator)}
    of_any_kind = fleet.select_rows(other_hosts, replace(locator, terms=other_terms))
    names = sorted(f"{row.name} ({row.kind})" for row in of_any_kind if row.id not in matching_ids)
    if not names:
        return ""
    return (
        f"hosts of other kinds are left out: {some_names(names, NAMED_MAX)}; `{ALL_HOSTS}` selects every host"
    )
