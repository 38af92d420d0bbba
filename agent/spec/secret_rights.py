"""Decides which secrets a member may hold, and describes what that means for a spec. Pure.

A member that was admitted with the right `secrets` holds all of them. Any other member holds the contacts, the ping
tokens, and the secrets of the daemons and checks that name it in `on`. Tags, kinds and wildcards give no secrets,
because a host declares its own tags and kind, and chooses its name when it joins.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Protocol

from agent.chain.admin.membership import Membership
from agent.spec.selector import SelectableNode, read_selector
from agent.spec.spec_file import CheckSpec, DaemonSpec, FleetSpec
from discovery.identity import id_text, node_id
from discovery.wording import some_names

NAMED_MAX = 20
type Entry = DaemonSpec | CheckSpec


class Host(SelectableNode, Protocol):
    @property
    def lacks_secrets(self) -> bool:
        """True if the host lacks the `secrets` permission, and so receives only the secrets that it needs."""


def lacks_secrets(members: Mapping[str, Membership], node: int) -> bool:
    """Returns True if the node is a member without the `secrets` permission. `members` is keyed by id."""
    member = members.get(id_text(node))
    return member is not None and not member.secrets


def permitted_secrets(spec: FleetSpec, names: Iterable[str], member: Membership) -> set[str]:
    """Returns the subset of the secret `names` that a member may store. Contact URLs aren't restricted in this way."""
    if member.secrets:
        return set(names)
    return _needed_by(spec, node_id(member.pub), member.name).intersection(names)


def _needed_by(spec: FleetSpec, node: int, name: str) -> set[str]:
    needed = {check.token for check in spec.check if check.token}
    for _, entry in _entries_with_secrets(spec):
        if read_selector(entry.on).names(node, name):
            needed.update(entry.secrets.values())
    return needed


def may_use_secrets(entry: Entry, host: Host) -> bool:
    """Returns True if a daemon or check needs no secrets, or if the host is permitted to receive them."""
    return not (entry.secrets and host.lacks_secrets) or read_selector(entry.on).names(host.id, host.name)


def skip_lines(spec: FleetSpec, hosts: Sequence[Host]) -> Iterator[str]:
    """Yields a line for the `qd apply` preview for each daemon or check that skips hosts that may not hold its secrets."""
    for label, entry in _entries_with_secrets(spec):
        selected = filter(read_selector(entry.on).matches, hosts)
        skipped = sorted(host.name for host in selected if not may_use_secrets(entry, host))
        if skipped:
            problem = f"skips hosts that may not hold its secrets: {some_names(skipped, NAMED_MAX)}"
            yield f'{label}: {problem}; to allow them, list all its hosts in on = "node=NAME,NAME"'


def loss_lines(
    spec: FleetSpec, names: Iterable[str], hosts: Sequence[Host], losing: Collection[int]
) -> list[str]:
    """Returns lines that describe the effects of revoking the `secrets` permission of the host ids in `losing`.

    `names` are the mesh's secrets. `hosts` are all hosts that store secrets, with their rights after the change.
    """
    lines = list(skip_lines(spec, [host for host in hosts if host.id in losing]))
    needed = {host.id: _needed_by(spec, host.id, host.name) for host in hosts if host.lacks_secrets}
    by_holders: dict[tuple[str, ...], list[str]] = {}
    for name in sorted(names):
        holders = [host for host in hosts if not host.lacks_secrets or name in needed[host.id]]
        loses_a_copy = not {host.id for host in holders}.issuperset(losing)
        if loses_a_copy and len(holders) < 2:
            by_holders.setdefault(tuple(host.name for host in holders), []).append(name)
    for holder_names, secrets in by_holders.items():
        outcome = (
            f"left with one copy, on {holder_names[0]}" if holder_names else "that no host holds afterwards"
        )
        lines.append(f"secrets {outcome}: {some_names(secrets, NAMED_MAX)}")
    return lines


def _entries_with_secrets(spec: FleetSpec) -> Iterator[tuple[str, Entry]]:
    yield from ((f"daemon {daemon.name}", daemon) for daemon in spec.daemon if daemon.secrets)
    yield from ((f"check {check.name}", check) for check in spec.check if check.secrets)
