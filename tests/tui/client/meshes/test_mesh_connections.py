"""Tests of the connections to several meshes."""

import asyncio

import pytest

from agent.protocol.lists.nodes import ListedNode
from discovery.errors import Refused, Unreachable
from tests.tui.fake_agent import CannedAgent, home_with_meshes, row
from tui.client.meshes import mesh_connections
from tui.client.meshes.mesh_connections import MeshConnections
from tui.client.meshes.mesh_dialer import MeshDialer


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    return home_with_meshes(tmp_path / "home")


def test_mesh_is_dialled_once_and_again_when_it_was_lost(home):
    async def main(agent):
        connections = MeshConnections(MeshDialer(home, None))
        first, same = await asyncio.gather(connections.connect("alpha"), connections.connect("alpha"))
        assert first is same
        await first.close()
        again = await connections.connect("alpha")
        assert again is not first and len(agent.logins) == 2
        await connections.close()
        assert again.closed

    with CannedAgent(home, "one") as agent:
        asyncio.run(main(agent))


def test_refused_key_is_tried_again_only_on_request(home, monkeypatch):
    monkeypatch.setattr(mesh_connections, "RETRY_S", 0.0)

    async def main(agent):
        connections = MeshConnections(MeshDialer(home, None))
        agent.refuse_login = True
        with pytest.raises(Refused):
            await connections.connect("alpha")
        agent.refuse_login = False
        tasks = asyncio.all_tasks()
        with pytest.raises(Refused):
            await connections.connect("alpha")
        assert asyncio.all_tasks() == tasks
        connections.retry_all()
        await asyncio.wait(asyncio.all_tasks() - tasks)
        assert (await connections.connect("alpha")).name == "one"
        await connections.close()

    with CannedAgent(home, "one") as agent:
        asyncio.run(main(agent))


def test_node_from_the_directory_is_accepted_only_with_the_key_of_its_id(home):
    async def main(agent):
        dialer = MeshDialer(home, None)
        right = row("far", agent.id, addr=agent.addr)
        async with await dialer.connect_to_one_of("alpha", [ListedNode.decode(right)]) as client:
            assert client.id == agent.id
        with pytest.raises(Unreachable, match="another node responds"):
            await dialer.connect_to_one_of("alpha", [ListedNode.decode({**right, "id": "d" * 16})])

    with CannedAgent(home, "far", listed=False) as agent:
        asyncio.run(main(agent))


def test_mesh_of_which_no_node_is_up_is_unreachable(home):
    with pytest.raises(Unreachable, match="no running node is known"):
        asyncio.run(MeshConnections(MeshDialer(home, None)).connect("gamma"))
