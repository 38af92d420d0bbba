"""The nodes that are missing in an answer of many nodes, by cause: silent, too old, or refused."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TypedDict

from discovery.errors import Refused
from discovery.levels import too_old
from discovery.wording import counted

REASON_CHARS = 200
_MESH_PREFIX = "mesh "


def mesh_source(mesh: str) -> str:
    """Returns the name under which a whole mesh is listed as missing. No node's name has a space."""
    return f"{_MESH_PREFIX}{mesh}"


def is_mesh_source(name: str) -> bool:
    return name.startswith(_MESH_PREFIX)


class NodeRefusal(TypedDict):
    node: str
    code: str
    reason: str


class UnansweredFields(TypedDict, total=False):
    """The keys of a response that name the missing nodes. Read with `Unanswered.read`."""

    silent: list[str]
    old_builds: list[str]
    refused: list[NodeRefusal]


@dataclass
class Unanswered:
    """Names of nodes. `silent` also has those whose answer was invalid."""

    silent: set[str] = field(default_factory=set)
    old: set[str] = field(default_factory=set)
    refused: dict[str, Refused] = field(default_factory=dict)

    @property
    def names(self) -> list[str]:
        return sorted({*self.silent, *self.old, *self.refused})

    def without(self, names: Collection[str]) -> Unanswered:
        refused = {name: why for name, why in self.refused.items() if name not in names}
        return Unanswered(self.silent.difference(names), self.old.difference(names), refused)

    def fields(self, *, old_is_silent: bool = True) -> UnansweredFields:
        """Returns the keys of an answer. Clients up to 0.3.0 warn of `silent` alone, so it has the other nodes, too."""
        return {
            "silent": [name for name in self.names if old_is_silent or name not in self.old],
            "old_builds": sorted(self.old),
            "refused": [
                {"node": name, "code": why.code, "reason": why.sentence[:REASON_CHARS]}
                for name, why in sorted(self.refused.items())
            ],
        }

    @classmethod
    def read(cls, *answers: Mapping[str, object]) -> Unanswered:
        """Returns what `fields` put into these answers, or into the parts of one. Invalid parts are skipped."""

        def listed(key: str) -> list[object]:
            return [
                item for answer in answers if isinstance(items := answer.get(key), list) for item in items
            ]

        old = {name for name in listed("old_builds") if isinstance(name, str)}
        refused = {
            str(item.get("node")): Refused(str(item.get("code")), str(item.get("reason")))
            for item in listed("refused")
            if isinstance(item, dict)
        }
        silent = {name for name in listed("silent") if isinstance(name, str)}
        return cls(silent - old - refused.keys(), old, refused)

    def lines(self) -> list[str]:
        """Returns a line for people about each cause."""
        meshes = sorted(filter(is_mesh_source, self.silent))
        nodes = sorted(self.silent.difference(meshes))
        lines = []
        if meshes:
            lines.append(f"no response from {', '.join(meshes)}")
        if nodes:
            lines.append(f"no response from {counted(len(nodes), 'node')}: {', '.join(nodes)}")
        by_cause: dict[str, list[str]] = {}
        for name, why in sorted(self.refused.items()):
            by_cause.setdefault(f"{why.sentence} ({why.code})", []).append(name)
        lines += [f"{', '.join(names)} refused: {cause}" for cause, names in by_cause.items()]
        return [*lines, too_old(*self.old)] if self.old else lines
