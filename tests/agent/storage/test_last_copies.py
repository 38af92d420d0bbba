"""Tests which nodes keep the copies of a host, and which are asked for them when it is dead."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from agent.storage.host_report import report_excerpt
from agent.storage.last_copies import FIND_NODES_MAX, LastCopies
from discovery.rpc import Method

ME, DEAD = 1, 2


class Mesh:
    """Members of a mesh, of which some have a copy. `asked` lists those that were called."""

    def __init__(self, count: int) -> None:
        self.members = {node: self._member(node) for node in range(ME, count + 1)}
        self.local = self.members[ME]
        self.copies: dict[int, tuple[bytes, int]] = {}
        self.asked: list[int] = []

    @staticmethod
    def _member(node: int) -> Any:
        record = SimpleNamespace(is_host=True, incarnation=1, host=f"h{node}", name=f"n{node}")
        return SimpleNamespace(id=node, present=node not in (ME, DEAD), record=record)

    async def call(self, member: Any, method: Method[Any, Any], params, timeout_s: float) -> tuple[Any, str]:
        self.asked.append(member.id)
        data, age_ms = self.copies.get(member.id, (None, None))
        return {"data": data, "age_ms": age_ms}, "direct"

    def copies_of(self, node: int, folder: Path) -> LastCopies:
        mesh: Any = self
        return LastCopies(folder, node, mesh, mesh, report_excerpt, lambda node: False)


def test_copies_are_found_at_those_who_kept_them_also_after_others_came(tmp_path: Path) -> None:
    mesh = Mesh(40)
    keepers = [member.id for member in mesh.copies_of(DEAD, tmp_path / "dead").backup_nodes()]
    assert len(keepers) == 2
    mesh.copies = {keepers[0]: (b"older", 9_000), keepers[1]: (b"newest", 1_000)}
    mesh.members |= {node: mesh._member(node) for node in range(1_000, 1_040)}
    found = asyncio.run(mesh.copies_of(ME, tmp_path / "me").find(DEAD, "last_seen"))
    assert found is not None and (found.data, found.kept_by) == (b"newest", f"n{keepers[1]}")


def test_large_mesh_is_not_asked_as_a_whole(tmp_path: Path) -> None:
    mesh = Mesh(500)
    assert asyncio.run(mesh.copies_of(ME, tmp_path).find(DEAD, "last_seen")) is None
    assert len(mesh.asked) == len(set(mesh.asked)) == FIND_NODES_MAX
