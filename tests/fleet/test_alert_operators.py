"""Tests that a silence belongs to one alert, and that everybody sees who acked or silenced it."""

import signal
from typing import Any

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet
from tests.fleet.test_alerts import alerts, apply_alert
from tests.waiting import wait_until

pytestmark = [pytest.mark.fleet, pytest.mark.soak]


def test_silence_of_one_alert_hides_no_later_one(fleet: Fleet) -> None:
    with AlertReceiver() as receiver:
        *_, victim = fleet.boot("a", "b", "c")
        apply_alert(fleet, receiver.url)

        def alert() -> dict[str, Any]:
            return next(row for row in alerts(fleet) if row["node"] == victim.name and row["state"] != "over")

        wait_until(lambda: victim.of("node.joined"), "the mesh is complete")
        victim.signal(signal.SIGKILL)
        receiver.wait(f"{victim.name} is dead")
        first = alert()["id"]
        assert fleet.qd("ack", first, "--reason", "on my way", "--json").returncode == 0
        row = alert()
        assert (row["state"], row["note"]) == ("acked", "on my way") and row["operator"]
        assert row["operator_ms"] < row["since_ms"]
        named = f"on my way; {row['name']}: {victim.name}"
        wait_until(lambda: named in fleet.qd("audit").stdout, "the audit log names the alert")
        assert fleet.qd("silence", first, "--for", "2h", "--reason", "new disk", "--json").returncode == 0
        victim.start()
        receiver.wait(f"{victim.name} is back after ", "over")
        victim.signal(signal.SIGKILL)
        wait_until(lambda: len(receiver.of(f"{victim.name} is dead")) == 2, "the second death is told")

        second = alert()["id"]
        assert second != first
        assert fleet.qd("silence", second, "--for", "2h", "--reason", "new disk", "--json").returncode == 0
        row = alert()
        assert (row["state"], row["note"]) == ("silenced", "new disk") and row["until_ms"]
        assert fleet.qd("silence", second, "--for", "0", "--json").returncode == 0
        wait_until(lambda: alert()["state"] == "firing", "the silence has ended")
