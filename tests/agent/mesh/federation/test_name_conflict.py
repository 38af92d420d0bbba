"""Two meshes of the same name: each learns of the other, and no third one does."""

import asyncio
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.mesh.admission.bootstrap import create_mesh
from agent.mesh.federation import name_conflict
from agent.mesh.federation.name_conflict import NameConflicts
from agent.system.home import Home, read_identity, read_secret
from discovery.identity import Identity
from discovery.member import Addr
from discovery.udp_mux import UdpMux, bind_pair
from tests.waiting import async_wait_until


class Site:
    """A node without members, with the keys of its home's mesh."""

    def __init__(self, home: Path, mesh: str) -> None:
        self.home, identity = Home.open(home), Identity.generate()
        create_mesh(self.home, mesh)
        udp, self._tcp = bind_pair("127.0.0.1", 0)
        self.addr: Addr = udp.getsockname()
        self.port = UdpMux(udp, on_incompatible=lambda *_: None)
        self.greeted: list[Addr] = []
        self.reported: Counter[str] = Counter()
        key = read_secret(self.home.mesh_key_file(mesh), "key")
        me: Any = SimpleNamespace(
            name="web1",
            id=identity.id,
            start_ms=1,
            mesh=mesh,
            mesh_identity=lambda: read_identity(self.home.mesh_identity_file(mesh), "key"),
            home=self.home,
            events=SimpleNamespace(emit=lambda kind, addr, reason: self.reported.update([kind])),
        )
        ring: Any = SimpleNamespace(ring=SimpleNamespace(primary=key), secrets=lambda: [key])
        seeds: Any = SimpleNamespace(unresponsive_addrs=lambda: self.greeted)
        self.admits_others = True
        self.asked_to_admit = 0

        def is_removed(node: int) -> bool:
            self.asked_to_admit += 1
            return not self.admits_others

        swim: Any = SimpleNamespace(members={})
        self.namesakes = NameConflicts(me, self.port, swim, ring, seeds, is_removed)
        self._running = asyncio.create_task(self.namesakes.run())

    def close(self) -> None:
        self._running.cancel()
        self.port.close()
        self._tcp.close()


@pytest.fixture(autouse=True)
def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_conflict, "CHECK_S", 0.01)


def test_meshes_of_same_name_are_reported_once(tmp_path: Path) -> None:
    async def run() -> None:
        one, two = Site(tmp_path / "one", "lab"), Site(tmp_path / "two", "lab")
        two.greeted.append(one.addr)
        await async_wait_until(lambda: bool(one.reported and two.reported), step_s=0.001)
        await asyncio.sleep(0.05)
        for site in (one, two):
            assert site.reported == {"mesh.namesake": 1}
            (check,) = site.namesakes.checks()
            text = check["text"]
            assert "another mesh that is also called lab" in text and str(site.home.mesh_dir("lab")) in text
            site.close()

    asyncio.run(run())


def test_host_without_new_key_is_advised_to_join_again(tmp_path: Path) -> None:
    async def run() -> None:
        one, two = Site(tmp_path / "one", "lab"), Site(tmp_path / "two", "lab")
        await asyncio.sleep(0)
        two.namesakes._mesh_pub = one.namesakes._mesh_pub
        two.greeted.append(one.addr)
        await async_wait_until(lambda: bool(one.reported and two.reported), step_s=0.001)
        assert all("has a different mesh key" in site.namesakes.checks()[0]["text"] for site in (one, two))
        one.close()
        two.close()

    asyncio.run(run())


def test_locked_out_node_gets_no_answer_and_causes_no_advice(tmp_path: Path) -> None:
    async def run() -> None:
        mesh, stolen = Site(tmp_path / "mesh", "lab"), Site(tmp_path / "stolen", "lab")
        mesh.admits_others = False
        stolen.namesakes._mesh_pub = mesh.namesakes._mesh_pub
        stolen.greeted.append(mesh.addr)
        await async_wait_until(lambda: mesh.asked_to_admit > 0, step_s=0.001)
        assert mesh.namesakes.checks() == stolen.namesakes.checks() == []
        mesh.close()
        stolen.close()

    asyncio.run(run())


def test_mesh_of_other_name_learns_nothing(tmp_path: Path) -> None:
    async def run() -> None:
        one, two = Site(tmp_path / "one", "lab"), Site(tmp_path / "two", "home")
        two.greeted.append(one.addr)
        await async_wait_until(lambda: one.port.counters["unknown_key"] > 0, step_s=0.001)
        assert one.namesakes.checks() == two.namesakes.checks() == []
        one.close()
        two.close()

    asyncio.run(run())
