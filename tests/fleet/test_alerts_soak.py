"""Long tests of alerts while nodes are killed and receivers fail: no notification is lost, and none comes twice except
where the manual says so."""

import json
import random
import resource
import signal
import statistics
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.fleet.namespaces import lan
from tests.fleet.node_files import stored_chains
from tests.fleet.test_alerts import add_contact, alerts, apply_alert, notifying_node
from tests.waiting import wait_until

pytestmark = [pytest.mark.fleet, pytest.mark.soak, pytest.mark.timeout(420)]

DEATHS = 20
DEATHS_PER_HOST = 2
"""After a third death, a host's alert would be flapping, which delays its resolution by minutes."""


def wait_until_all_alive(fleet: Fleet, agents: list[Agent]) -> None:
    """Waits until each of these agents shows all of them as alive."""
    for agent in agents:
        wait_until(
            lambda agent=agent: (
                [r["state"] for r in fleet.rows(agent).values()].count("alive") == len(agents)
            ),
            f"{agent.name} shows all alive",
            60.0,
        )


def test_every_death_is_notified_once_despite_kills_and_restarts(fleet: Fleet, rng: random.Random) -> None:
    took: list[float] = []
    with AlertReceiver() as receiver:
        agents = fleet.boot(*"abcdefghij")
        apply_alert(fleet, receiver.url)
        reported: Counter[str] = Counter()
        for death in range(DEATHS):
            first = notifying_node(fleet, receiver)
            candidates = [agent for agent in agents if reported[agent.name] < DEATHS_PER_HOST]
            kills_sender = death % 2 == 1 and first in candidates
            victim = first if kills_sender else rng.choice(candidates)
            at = victim.signal(signal.SIGKILL)
            victim.wait_exit()
            reported[victim.name] += 1
            printed = receiver.wait(f"{victim.name} is dead", count=reported[victim.name], timeout_s=60.0)
            took.append(printed["at"] - at)
            victim.start()
            receiver.wait(f"{victim.name} is back", "over", reported[victim.name], 60.0)
            wait_until_all_alive(fleet, agents)
            if death == DEATHS // 2:
                for agent in agents:
                    agent.stop()
                for agent in agents:
                    agent.start()
                wait_until_all_alive(fleet, agents)
        firing = Counter(printed["title"] for printed in receiver.received if printed["word"] == "firing")
        assert firing == {f"host down: {name}": count for name, count in reported.items()}
        assert receiver.duplicates() == []
        print(f"death to delivery: median {statistics.median(took):.2f} s, worst {max(took):.2f} s")


def test_notification_arrives_although_the_receiver_first_fails_or_hangs(fleet: Fleet) -> None:
    with AlertReceiver() as receiver:
        *_, c = fleet.boot("a", "b", "c")
        apply_alert(fleet, receiver.url)
        notifying_node(fleet, receiver)
        receiver.status = 503
        c.signal(signal.SIGKILL)
        (row,) = wait_until(
            lambda: [row for row in alerts(fleet) if "answered 503" in str(row["reason"])],
            "the failed delivery",
        )
        assert (row["state"], row["told_at_ms"]) == ("firing", None)
        assert any(row["source"] == "alert" and "503" in row["reason"] for row in fleet.qd_json("failures"))
        wait_until(lambda: receiver.refused >= 5, "further attempts", 90.0)
        receiver.delay_s, receiver.status = 5.0, 200
        receiver.wait("c is dead")
        c.start()
        receiver.wait("c is back", "over", timeout_s=60.0)
        assert receiver.duplicates() == []


def test_part_without_half_of_the_mesh_notifies_of_itself_once(tmp_path: Path) -> None:
    with lan(tmp_path) as net:
        heard = tmp_path / "heard"
        program = tmp_path / "page"
        program.write_text(f'#!/bin/sh\nread -r line\nprintf "%s\\n" "$line" >> {heard}\n')
        program.chmod(0o755)
        hosts = [net.host() for _ in range(4)]
        agents = [host.agent(f"n{host.number}", join=hosts[0]).start() for host in hosts]

        def printed(subject: str, state: str = "firing") -> list[dict[str, Any]]:
            lines = [json.loads(line) for line in heard.read_text().splitlines()] if heard.exists() else []
            return [line for line in lines if (line["subject"], line["state"]) == (subject, state)]

        hosts[0].fleet.converged(agents)
        spec = tmp_path / "spec.toml"
        spec.write_text(
            f'daemon = []\n[[alert]]\nname = "host down"\nwhen = "fleet state:dead"\nrun = ["{program}"]\n'
        )
        done = hosts[0].qd("apply", str(spec), "--json")
        assert done.returncode == 0, done.stderr
        agents[3].signal(signal.SIGKILL)
        wait_until(lambda: printed("n4"), "a death before the split", 60.0)
        wait_until(
            lambda: msgspec.msgpack.encode("told_ms") in stored_chains(hosts[2].fleet, agents[2]),
            "the node that will be cut off knows that it was sent",
        )
        hosts[2].cut()
        wait_until(lambda: len(printed("n3")) == 2, "both parts tell of the one that is cut off", 90.0)
        texts = sorted(line["text"].partition(":")[0].partition(",")[0] for line in printed("n3"))
        assert texts == ["n3 is dead", "n3 sees only 1 of 4 nodes"]
        hosts[2].mend()
        ids = {line["id"] for line in printed("n3")}

        def ended() -> set[str]:
            return {
                row["id"]
                for row in json.loads(hosts[0].qd("alerts", "--json").stdout)
                if row["state"] == "over"
            }

        wait_until(lambda: ids <= ended(), "both alerts about n3 are over", 90.0)
        wait_until(
            lambda: any("n3 is back" in line["text"] for line in printed("n3", "over")), "its return is sent"
        )
        assert (
            len(printed("n4")) == 1 and not printed("n4", "over") and not printed("n1") and not printed("n2")
        )


def test_expired_mesh_is_notified_by_another_mesh(fleet: Fleet) -> None:
    fleet.init("beta")
    fleet.init("gamma")
    with AlertReceiver() as receiver:
        fleet.boot("a", kind="gateway")
        (b,) = fleet.boot("b", mesh="beta", kind="gateway")
        (closed,) = fleet.boot("c", mesh="gamma", kind="console")
        apply_alert(fleet, receiver.url, when="meshes expired:yes", name="mesh dark")
        wait_until(lambda: {"beta", "gamma"} <= fleet.meshes(fleet.agents["a"]).keys(), "a sees both")
        closed.stop()
        b.signal(signal.SIGKILL)
        printed = receiver.wait("mesh beta")
        assert printed["title"] == "mesh dark: beta"
        (row,) = alerts(fleet, "--mesh", "alpha")
        assert (row["node"], row["subject"], row["state"]) == (None, "beta", "firing")
        b.start()
        receiver.wait("mesh beta is back after ", "over")
        assert receiver.duplicates() == [] and not receiver.of("gamma")


def test_alert_of_a_crashing_daemon_names_its_node_and_ends_when_the_spec_drops_it(
    fleet: Fleet,
) -> None:
    with AlertReceiver() as receiver:
        fleet.boot("a", "b")
        spec = fleet.home / "spec.toml"
        alert = f'[[alert]]\nname = "crash"\nwhen = "daemons state:backing_off,crash_looping"\nto = ["{receiver.url}"]\n'
        spec.write_text(f'{alert}[[daemon]]\nname = "web"\ncommand = ["false"]\non = "node=b"\n')
        assert fleet.qd("apply", str(spec), "--json").returncode == 0
        printed = receiver.wait("web on b")
        assert printed["title"] == "crash: web on b"
        assert {row["node"] for row in alerts(fleet) if row["state"] == "firing"} <= {"b"}
        spec.write_text(f"daemon = []\n{alert}")
        assert fleet.qd("apply", str(spec), "--json").returncode == 0
        receiver.wait("web on b", "over")
        assert len(receiver.of("web")) == 1


def test_drain_and_update_silence_their_own_alerts(fleet: Fleet) -> None:
    with AlertReceiver() as receiver:
        agents = fleet.boot("a", "b", "c")
        apply_alert(fleet, receiver.url, when="fleet !state:alive")
        first = notifying_node(fleet, receiver)
        one, other = (agent for agent in agents if agent is not first)
        assert fleet.qd("drain", one.name, "--json").returncode == 0
        wait_until(
            lambda: [(row["node"], row["state"]) for row in alerts(fleet)] == [(one.name, "silenced")],
            "the drain",
        )
        assert fleet.qd("update", other.name, "--json", "--wait", "alive").returncode == 0
        assert fleet.qd("resume", one.name, "--json").returncode == 0
        wait_until(lambda: {row["state"] for row in alerts(fleet)} == {"over"}, "all well")
        assert [printed for printed in receiver.received if printed["word"] != "info"] == []


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
def test_sent_notification_is_not_repeated_after_all_nodes_restart(fleet: Fleet, how: signal.Signals) -> None:
    with AlertReceiver() as receiver:
        *others, gone = fleet.boot("a", "b", "c", "d")
        apply_alert(fleet, receiver.url)
        notifying_node(fleet, receiver)
        gone.signal(signal.SIGKILL)
        reported = receiver.wait("d is dead")
        wait_until(
            lambda: any(row["told_at_ms"] for row in alerts(fleet)), "that it was told is on the chain"
        )
        for agent in others:
            agent.signal(how)
        for agent in others:
            agent.wait_exit()
        before = len(receiver.received)
        for agent in others:
            agent.start()
        fleet.converged(others)
        notifying_node(fleet, receiver)
        assert [printed for printed in receiver.received[before:] if printed["word"] != "info"] == []
        others[0].signal(signal.SIGKILL)
        receiver.wait("a is dead")
        gone.start()
        assert receiver.wait("d is back", "over")["id"] == reported["id"]
        assert receiver.duplicates() == [] and len(receiver.of("d is dead")) == 1


def test_busy_receiver_gets_its_pause_and_holds_up_neither_others_nor_pings(fleet: Fleet) -> None:
    with AlertReceiver() as phone, AlertReceiver() as chat:
        agents = fleet.boot("a", "b", "c", "d", "e")
        add_contact(fleet, "phone", phone.url)
        add_contact(fleet, "chat", chat.url)
        add_contact(fleet, "watchdog", phone.url.replace("json:", "http:"), "--ping", "5s")
        spec = fleet.home / "spec.toml"
        spec.write_text('daemon = []\n[[alert]]\nname = "host down"\nfor = "1s"\n')
        assert fleet.qd("apply", str(spec), "--json").returncode == 0
        wait_until(lambda: phone.pings >= 2, "the sender is settled", 60.0)
        first = notifying_node(fleet, phone)
        chat.status, chat.retry_after = 429, "20"
        other = next(agent for agent in reversed(agents) if agent is not first)
        for victim in (first, other):
            victim.signal(signal.SIGKILL)
            phone.wait(f"{victim.name} is dead")
        listed = fleet.qd("alerts").stdout
        assert "chat, phone" not in listed and "not sent to chat: answered 429" in listed
        pings, chat.status = phone.pings, 200
        assert f"{other.name} is dead" in chat.wait(f"{first.name} is dead")["message"]
        assert chat.refused == 1
        wait_until(lambda: phone.pings > pings, "the next sender pings", 60.0)


@pytest.mark.parametrize("gets_contact", [False, True])
def test_sender_whose_disk_is_full_hands_over(fleet: Fleet, gets_contact: bool) -> None:
    with AlertReceiver() as first, AlertReceiver() as second:
        agents = fleet.boot("a", "b", "c")
        add_contact(fleet, "first", first.url, "--no-test")
        spec = fleet.home / "alerts.toml"
        spec.write_text('daemon = []\n[[alert]]\nname = "host down"\nfor = 0\n')
        assert fleet.qd("apply", str(spec), "--json").returncode == 0
        full = notifying_node(fleet, first)
        other, victim = (agent for agent in agents if agent is not full)
        resource.prlimit(full.pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
        if gets_contact:
            add_contact(fleet, "second", second.url, "--no-test", "--via", other.name)
        victim.signal(signal.SIGKILL)
        first.wait(f"{victim.name} is dead")
        resource.prlimit(full.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
        victim.start()
        for receiver in (first, second)[: 1 + gets_contact]:
            receiver.wait(f"{victim.name} is back after ", "over")
            assert len(receiver.of(f"{victim.name} is dead")) == 1
        rows = [row for row in alerts(fleet, "--via", full.name) if row["name"] == "host down"]
        assert [row["by"] for row in rows] == [other.name]
