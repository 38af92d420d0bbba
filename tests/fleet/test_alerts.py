"""Tests that a death is notified once, and that another node takes over when the notifying node dies."""

import json
import signal
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.fleet.node_files import stored_chains
from tests.free_port import free_port
from tests.waiting import eventually, wait_until

pytestmark = pytest.mark.fleet


def apply_alert(
    fleet: Fleet, url: str, *, when: str = "fleet state:dead", name: str = "host down", more: str = ""
) -> None:
    """Applies a spec with one alert that notifies this URL, and with `more` tables."""
    spec = fleet.home / "alerts.toml"
    text = f'[[alert]]\nname = "{name}"\nwhen = "{when}"\nto = ["{url}"]\n'
    spec.write_text(f"{more or 'daemon = []'}\n{text}")
    done = fleet.qd("apply", str(spec), "--mesh", "alpha", "--json")
    assert done.returncode == 0, done.stderr


def add_contact(fleet: Fleet, *words: str) -> None:
    done = fleet.qd("contacts", "add", *words)
    assert done.returncode == 0, done.stderr


def alerts(fleet: Fleet, *words: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = fleet.qd_json("alerts", *words)
    return found


def has_pids(agent: Agent, pids: list[int]) -> bool:
    """Returns true if a node has the records of the daemons with these pids, which run anywhere."""
    stored = stored_chains(agent.fleet, agent)
    return all(msgspec.msgpack.encode("pid") + msgspec.msgpack.encode(pid) in stored for pid in pids)


def notifying_node(fleet: Fleet, receiver: AlertReceiver) -> Agent:
    """Returns the node that sends the notifications: it is named in the test message of an alert."""
    done = fleet.qd("alerts", "--test", "host down", "--json")
    assert done.returncode == 0, done.stderr
    name = json.loads(done.stdout)[0]["by"]
    receiver.wait(f"sent by {name}", "info")
    return fleet.agents[name]


@pytest.mark.main_path
def test_every_death_is_notified_once_even_of_the_notifying_node(fleet: Fleet, tmp_path: Path) -> None:
    with AlertReceiver() as receiver:
        agents = fleet.boot("a", "b", "c", "d")
        daemons = "".join(
            f'[[daemon]]\nname = "d{n}"\ncommand = ["sleep", "600"]\nall = true\n' for n in range(4)
        )
        on_daemons = (
            f'[[alert]]\nname = "daemon down"\nwhen = "daemons !state:running"\nto = ["{receiver.url}"]\n'
        )
        apply_alert(fleet, receiver.url, more=daemons + on_daemons)
        first = notifying_node(fleet, receiver)
        victim = next(agent for agent in agents if agent is not first)
        rows = wait_until(
            lambda: (
                len(found := [row for row in fleet.qd_json("daemons") if row["state"] == "running"]) == 16
                and found
            ),
            "all daemons run",
        )
        pids = [row["pid"] for row in rows if row["node"] == victim.name]
        others = [agent for agent in agents if agent is not victim]
        wait_until(
            lambda: sum(has_pids(agent, pids) for agent in others) >= 2, "two others know what runs there"
        )
        victim.signal(signal.SIGKILL)
        printed = receiver.wait(f"{victim.name} is dead")
        assert victim.name in printed["title"] and "Daemons: d0, d1, d2, d3" in printed["message"]

        @eventually
        def _() -> None:
            rows = [row for row in alerts(fleet) if (row["node"], row["name"]) == (victim.name, "host down")]
            assert [(row["state"], row["by"]) for row in rows] == [("firing", first.name)]

        killed_at = first.signal(signal.SIGKILL)
        took_s = receiver.wait(f"{first.name} is dead")["at"] - killed_at
        print(f"death of who tells, told after {took_s:.2f} s")
        victim.start()
        receiver.wait(f"{victim.name} is back after ", "over")

        silenced = fleet.qd("silence", f"fleet name:{victim.name}", "--for", "2h", "--json")
        assert silenced.returncode == 0, silenced.stderr
        wait_until(lambda: victim.of("node.joined"), f"{victim.name} has met the others")
        victim.signal(signal.SIGKILL)
        wait_until(
            lambda: "silenced" in [row["state"] for row in alerts(fleet) if row["node"] == victim.name],
            "silence",
        )
        (lasting,) = wait_until(
            lambda: [
                row["id"] for row in alerts(fleet) if (row["node"], row["name"]) == (first.name, "host down")
            ],
            "the alert about the first notifier",
        )
        for command, state in ((("silence", "--for", "2h"), "silenced"), (("ack",), "acked")):
            done = fleet.qd(*command, lasting, "--reason", "new disk", "--json")
            assert done.returncode == 0, done.stderr

            @eventually
            def _(state: str = state) -> None:
                (row,) = [row for row in alerts(fleet) if row["id"] == lasting]
                assert (row["state"], row["note"]) == (state, "new disk") and row["operator"]

        assert [len(receiver.of(f"{agent.name} is dead")) for agent in (victim, first)] == [1, 1]
        assert len([printed for printed in receiver.received if printed["word"] == "firing"]) == 2
        assert receiver.duplicates() == []


def test_node_that_stood_by_reads_the_lists_anew_before_it_notifies(fleet: Fleet) -> None:
    with AlertReceiver() as receiver:
        fleet.converged([*fleet.boot("a", "b"), *fleet.boot("c")])  # the node that started first notifies
        daemon = '[[daemon]]\nname = "web"\ncommand = ["sleep", "600"]\non = "node=c"\n'
        on_daemons = f'[[alert]]\nname = "stopped"\nwhen = "daemons state:stopped"\nto = ["{receiver.url}"]\n'
        apply_alert(fleet, receiver.url, more=daemon + on_daemons)
        first = notifying_node(fleet, receiver)
        assert first.name != "c"
        wait_until(lambda: [row for row in fleet.qd_json("daemons") if row["state"] == "running"], "it runs")
        assert fleet.qd("stop", "c/web", "--json").returncode == 0
        receiver.wait("web")

        first.signal(signal.SIGKILL)
        receiver.wait(f"{first.name} is dead")
        assert [row["state"] for row in alerts(fleet) if row["name"] == "stopped"] == ["firing"]
        assert fleet.qd("start", "c/web", "--json").returncode == 0
        receiver.wait("web", "over")
        assert len({each["message"].rpartition("alert ")[2] for each in receiver.of("web")}) == 1


def test_single_host_pings_while_no_alert_is_in_force(fleet: Fleet) -> None:
    with AlertReceiver() as watchdog:
        fleet.boot("a")
        add_contact(fleet, "watchdog", watchdog.url.replace("json:", "http:"), "--ping", "5s", "--no-test")
        wait_until(lambda: watchdog.pings, "a ping", 60.0)
        assert alerts(fleet) == [] and watchdog.received == []


def test_crash_of_an_agent_is_notified_late_if_the_receiver_was_unreachable(fleet: Fleet) -> None:
    """To the sender this looks like a rejecting firewall, until the agent returns as a new process."""
    port = free_port()
    *_, victim = fleet.boot("a", "b", "c")
    apply_alert(fleet, f"json://127.0.0.1:{port}/hook")

    def states() -> set[str]:
        return {
            row["state"]
            for row in alerts(fleet, "--via", "a")
            if (row["name"], row["node"]) == ("host down", "c")
        }

    victim.signal(signal.SIGKILL)
    wait_until(lambda: "firing" in states(), "the alert fires")
    victim.start()
    wait_until(lambda: states() == {"over"}, "the alert resolves")
    with AlertReceiver(port) as receiver:
        wait_until(
            lambda: any("c is dead" in each["message"] for each in receiver.received),
            "the late notification",
            90,
        )


def test_daemon_that_a_drain_keeps_from_running_fails_when_the_mute_ends(fleet: Fleet) -> None:
    with AlertReceiver() as receiver:
        fleet.boot("a", "b")
        daemon = '[[daemon]]\nname = "web"\ncommand = ["sleep", "600"]\non = "node=b"\n'
        apply_alert(fleet, receiver.url, when="daemons failing:yes", name="failing", more=daemon)
        wait_until(lambda: [row["state"] for row in fleet.qd_json("daemons")] == ["running"], "it runs")
        fleet.qd_json("drain", "b", "--wait", "drained")
        assert fleet.qd_json("view", "daemons failing:yes") == []
        fleet.qd_json("drain", "b", "--for", "1s")
        receiver.wait("web", timeout_s=120)
        fleet.qd_json("resume", "b")
        receiver.wait("web", "over")
