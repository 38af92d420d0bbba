"""Parses the demo's option `--fleet`, which lists the meshes and nodes to start."""

import re

from discovery.errors import LocalError
from discovery.identity import check_kind, check_mesh

DEFAULT_FLEET = "alpha=gateway:1,broker:2,compute:2 beta=gateway:1,broker:3 gamma=console:1"
MAX_NODES = 200

type Plan = list[tuple[str, list[tuple[str, int]]]]
"""The nodes to start, as a list of (mesh name, [(node kind, count), …])."""


def parse_plan(text: str) -> Plan:
    """Parses a value of `--fleet`, such as `alpha=gateway:1,broker:2 beta=…`. Raises LocalError if it is invalid."""
    plan: Plan = []
    for mesh_text in text.split():
        mesh, equals, kinds = mesh_text.partition("=")
        if not equals or not kinds:
            raise LocalError(f"fleet {mesh_text!r}: invalid mesh; use the form alpha=gateway:1,broker:2")
        check_mesh(mesh)
        if mesh in (name for name, _ in plan):
            raise LocalError(f"fleet: mesh {mesh} is listed twice; remove one")
        plan.append((mesh, [_parse_kind_and_count(item) for item in kinds.split(",")]))

    total = count_nodes(plan)
    if not 1 <= total <= MAX_NODES:
        raise LocalError(f"fleet of {total} nodes; 1 to {MAX_NODES} can be booted")
    return plan


def _parse_kind_and_count(text: str) -> tuple[str, int]:
    match = re.fullmatch(r"(?P<kind>[^:]+):(?P<count>[0-9]{1,3})", text, re.ASCII)
    if match is None or int(match["count"]) == 0:
        raise LocalError(f"fleet {text!r}: not a kind and count; use the form broker:2")
    return check_kind(match["kind"]), int(match["count"])


def count_nodes(plan: Plan) -> int:
    return sum(count for _, kinds in plan for _, count in kinds)
