"""Tests alerts and checks while agents of the latest release and of this version run side by side."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.fleet.test_upgrade import released_agent, run_released_qd
from tests.fleet.web_site import WebSite
from tests.stored.releases import released_code
from tests.waiting import wait_until
from tui.client.all_nodes import first_frame

pytestmark = [pytest.mark.fleet, pytest.mark.timeout(240)]

SPEC = """
daemon = []

[[check]]
name = "shop"
url = "{site}/shop"
every = "2s"
timeout = "20s"

[[alert]]
name = "check failed"
to = ["{receiver}"]

[[alert]]
name = "host down"
for = 0
to = ["{receiver}"]
"""


class MixedMesh:
    """Starts agents of both versions, and runs commands with the `qd` of the agent's own version."""

    def __init__(self, fleet: Fleet, old_code: Path) -> None:
        self._fleet = fleet
        self._old_code = old_code
        self._old_names: set[str] = set()

    def start(self, name: str, *, is_old: bool, join: Agent | None = None) -> Agent:
        if not is_old:
            return self._fleet.agent(name, join=join).start()
        self._old_names.add(name)
        return released_agent(self._fleet, name, self._old_code, join).start()

    def qd(self, via: Agent, *words: str) -> Any:
        words = (*words, "--via", via.name, "--json")
        if via.name in self._old_names:
            done = run_released_qd(self._old_code, self._fleet, *words)
        else:
            done = self._fleet.qd(*words)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def wait_for_alert(self, via: Agent, name: str, state: str) -> dict[str, Any]:
        def find() -> dict[str, Any] | None:
            rows = self.qd(via, "alerts")
            return next((row for row in rows if (row["name"], row["state"]) == (name, state)), None)

        return wait_until(find, f"{via.name} lists {name} as {state}")


@pytest.mark.parametrize("is_first_old", [True, False])
def test_mixed_mesh_notifies_once_and_obeys_the_other_version(
    fleet: Fleet, tmp_path: Path, is_first_old: bool
) -> None:
    mesh = MixedMesh(fleet, released_code())
    with WebSite() as site, AlertReceiver() as receiver:
        first = mesh.start("first", is_old=is_first_old)
        fleet.converged([first])
        spec = tmp_path / "spec.toml"
        spec.write_text(SPEC.format(site=site.url, receiver=receiver.url))
        mesh.qd(first, "apply", str(spec))
        second = mesh.start("second", is_old=not is_first_old, join=first)
        fleet.converged([first, second])  # Of two upgraded hosts, the one that started first notifies.
        victim = mesh.start("victim", is_old=not is_first_old, join=first)
        fleet.converged([first, second, victim])

        def has_all_results(via: Agent) -> bool:
            return any(len(row["results"]) == 3 for row in mesh.qd(via, "checks"))

        def sent_ms(state: str) -> int:
            return mesh.wait_for_alert(second, "host down", state)["told_at_ms"] or 0

        wait_until(lambda: has_all_results(first) and has_all_results(second), "all three hosts probe")
        assert receiver.received == []

        site.statuses["/shop"] = 502
        failure = receiver.wait("shop")
        wait_until(lambda: mesh.wait_for_alert(second, "check failed", "firing")["by"], "it is recorded")
        mesh.qd(second, "ack", failure["id"])
        upgraded = second if is_first_old else first
        assert mesh.wait_for_alert(first, "check failed", "acked")["by"] == upgraded.name

        mesh.qd(second, "silence", "node=victim", "--for", "1h")
        wait_until(lambda: fleet.ask(upgraded, first_frame).get("silences"), "the notifier has the silence")
        victim.signal(signal.SIGKILL)
        mesh.wait_for_alert(first, "host down", "silenced")
        assert receiver.of("victim is dead") == []
        mesh.qd(second, "silence", "node=victim", "--for", "0")
        death = receiver.wait("victim is dead")
        fired_ms = wait_until(lambda: sent_ms("firing"), "the notification is recorded")

        victim.start()
        assert receiver.wait("victim is back", "over")["id"] == death["id"]
        wait_until(lambda: sent_ms("over") > fired_ms, "the resolution is recorded")
        first.stop()
        site.statuses["/shop"] = 200
        assert receiver.wait("shop", "over")["id"] == failure["id"]
        assert len(receiver.of("shop")) == 1 and receiver.duplicates() == []
