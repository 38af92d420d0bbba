"""Tracks the nodes that are missing from a multi-node response, by cause: no response, another version, or refused."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TypedDict

from discovery.errors import Refused
from discovery.versions import other_version
from discovery.wording import counted

REASON_CHARS = 200
_MESH_PREFIX = "mesh "


def mesh_source(mesh: str) -> str:
    """Returns the label that stands for a whole mesh in a list of nodes that didn't respond.

    The label contains a space, so it can't collide with a node name.
    """
    return f"{_MESH_PREFIX}{mesh}"


def is_mesh_source(name: str) -> bool:
    return name.startswith(_MESH_PREFIX)


class NodeRefusal(TypedDict):
    node: str
    code: str
    reason: str


class UnansweredFields(TypedDict, total=False):
    """The fields of a multi-node response that list the nodes which returned no data.

    `Unanswered.read` decodes them.
    """

    silent: list[str]
    old_builds: list[str]
    refused: list[NodeRefusal]


@dataclass
class Unanswered:
    """The names of the nodes that returned no data for a multi-node request, grouped by cause.

    `silent` nodes sent no valid response, `old` nodes run a version that lacks the method, and `refused` nodes rejected
    the request.
    """

    silent: set[str] = field(default_factory=set)
    old: set[str] = field(default_factory=set)
    refused: dict[str, Refused] = field(default_factory=dict)

    @property
    def names(self) -> list[str]:
        return sorted({*self.silent, *self.old, *self.refused})

    def without(self, names: Collection[str]) -> Unanswered:
        refused = {name: refusal for name, refusal in self.refused.items() if name not in names}
        return Unanswered(self.silent.difference(names), self.old.difference(names), refused)

    def fields(self) -> UnansweredFields:
        """Returns the response fields that list the nodes without data. `silent` lists all these nodes."""
        return {
            "silent": self.names,
            "old_builds": sorted(self.old),
            "refused": [
                {"node": name, "code": refusal.code, "reason": refusal.sentence[:REASON_CHARS]}
                for name, refusal in sorted(self.refused.items())
            ],
        }

    @classmethod
    def read(cls, *responses: Mapping[str, object]) -> Unanswered:
        """Decodes and merges the missing nodes of several responses, skipping invalid values. The inverse of `fields`."""

        def collect(key: str) -> list[object]:
            items = []
            for response in responses:
                value = response.get(key)
                if isinstance(value, list):
                    items += value
            return items

        old = {name for name in collect("old_builds") if isinstance(name, str)}
        refused = {
            str(item.get("node")): Refused(str(item.get("code")), str(item.get("reason")))
            for item in collect("refused")
            if isinstance(item, dict)
        }
        silent = {name for name in collect("silent") if isinstance(name, str)}
        return cls(silent - old - refused.keys(), old, refused)

    def lines(self) -> list[str]:
        """Returns one message per cause, with the names of the affected nodes."""
        meshes = sorted(filter(is_mesh_source, self.silent))
        nodes = sorted(self.silent.difference(meshes))
        lines = []
        if meshes:
            lines.append(f"no response from {', '.join(meshes)}")
        if nodes:
            lines.append(f"no response from {counted(len(nodes), 'host')}: {', '.join(nodes)}")
        by_cause: dict[str, list[str]] = {}
        for name, refusal in sorted(self.refused.items()):
            by_cause.setdefault(f"{refusal.sentence} ({refusal.code})", []).append(name)
        lines += [f"{', '.join(names)} refused: {cause}" for cause, names in by_cause.items()]
        return [*lines, other_version(*self.old)] if self.old else lines
