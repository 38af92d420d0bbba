"""Tests of commands that meet agents of another version."""

import json

import pytest

from agent.system.home import Home
from discovery.versions import LEVEL, OLDEST_PEER_LEVEL
from tests.tui.cli.run_qd import Qd, one_line
from tests.tui.fake_agent import CannedAgent, row
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHost, KnownHosts

TOO_OLD = OLDEST_PEER_LEVEL - 1


def store_host(home: Home, agent: CannedAgent) -> None:
    agent.rows[0]["addr"] = agent.addr
    addr = ("127.0.0.1", agent.port)
    KnownHosts(home).add(
        KnownHost(mesh="alpha", name=agent.name, id=agent.id, pub=agent.identity.pub, addr=addr)
    )


@pytest.mark.parametrize("level", [TOO_OLD, None])
def test_local_agent_that_is_too_old_is_refused_with_the_fix(
    agent: CannedAgent, qd: Qd, level: int | None
) -> None:
    agent.level = level
    assert qd("nodes") == 1
    assert "old_build" in one_line(qd.err) and "start the agent again" in qd.err
    assert qd("doctor") == 1 and "version: runs a version that is too old" in qd.out


@pytest.mark.parametrize("found_by", ["known host", "pinned key", "address"])
def test_host_that_is_too_old_is_refused_with_the_fix(home: Home, qd: Qd, found_by: str) -> None:
    with CannedAgent(home, "web-1", listed=False) as host:
        host.level = TOO_OLD
        KnownAgents(home).add(("127.0.0.1", host.port), host.identity.pub)
        if found_by == "known host":
            store_host(home, host)
        via = ["--via", host.addr] if found_by == "address" else []
        assert qd("cordon", "web-1", *via) == 1
        assert "old_build" in one_line(qd.err) and "`qd deploy`" in qd.err
        assert host.ops == []


def test_host_that_is_too_old_is_passed_over_for_another(home: Home, qd: Qd) -> None:
    with CannedAgent(home, "web-1", listed=False) as old, CannedAgent(home, "web-2", listed=False) as current:
        old.level = TOO_OLD
        store_host(home, old)
        store_host(home, current)
        assert [node["name"] for node in qd.json("nodes")] == ["web-2"]
        assert old.logins


def test_workstation_that_is_too_old_blocks_nothing_and_only_doctor_names_it(home: Home, qd: Qd) -> None:
    with CannedAgent(home, "laptop") as laptop, CannedAgent(home, "web-1", listed=False) as host:
        laptop.level = TOO_OLD
        store_host(home, host)
        for mesh_option in ([], ["--mesh", "alpha"]):
            assert qd("cordon", "web-1", *mesh_option) == 0 and "laptop" not in qd.err
        assert len(host.ops) == 2
        assert qd("doctor") == 1 and "laptop: version: runs a version that is too old" in qd.out


def test_job_is_refused_during_an_upgrade_but_other_commands_work(agent: CannedAgent, qd: Qd) -> None:
    agent.level = agent.rows[0]["level"] = LEVEL - 1
    agent.rows.append(row("web-1", "e1" * 8))

    assert qd("reboot", "web-1", "--json") == 1
    (refusal,) = json.loads(qd.out)
    assert refusal["code"] == "old_build" and f"{agent.name} runs another version" in refusal["reason"]

    assert qd("nodes") == 0
    assert qd("cordon", "web-1") == 0
    assert qd("update", "web-1", "--at-once") == 0
    assert [op["verb"] for op in agent.ops] == ["cordon", "update"]
