"""A real agent remembers which services should run. systemd is a fake on a real D-Bus."""

import asyncio
import signal
from pathlib import Path

import pytest

from agent.chain.journal.journal import read_facts
from agent.host.services.expectations import EXPECTATIONS_KEY
from tests.agent.host.services.fake_systemd import FakeSystemd, systemd
from tests.fleet.harness import Fleet
from tests.needs import needs
from tests.waiting import wait_until

pytestmark = [pytest.mark.fleet, needs("dbus-daemon", root=True)]


@pytest.mark.main_path
def test_missing_service_is_a_problem_across_a_killed_agent_and_a_stopped_timer_is_a_note(
    tmp_path: Path, socket_folder: Path
) -> None:
    async def main() -> None:
        async with systemd(socket_folder) as (manager, address):
            manager.add("mailer.service", RemainAfterExit=True, ActiveEnterTimestampMonotonic=1)
            manager.add("dump.timer", "inactive")
            with Fleet(tmp_path / "home", DBUS_SYSTEM_BUS_ADDRESS=address) as fleet:
                await asyncio.to_thread(play, fleet, manager)

    def wait_for_status(fleet: Fleet, returncode: int, text: str) -> None:
        def is_shown() -> bool:
            status = fleet.qd("status")
            return status.returncode == returncode and text in status.stdout

        wait_until(is_shown, f"`qd status` shows {text}", 60)

    def is_stored() -> bool:
        stored = [read_facts(path).get(EXPECTATIONS_KEY) for path in tmp_path.rglob("journal.db")]
        return "mailer.service" in str(stored)

    def play(fleet: Fleet, manager: FakeSystemd) -> None:
        fleet.init()
        (agent,) = fleet.boot("n1")
        wait_for_status(fleet, 0, "dump.timer")
        # The run lasted an hour, however recently this machine has booted.
        manager.units["mailer.service"] |= {
            "SubState": "exited",
            "StateChangeTimestampMonotonic": 3600 * 10**6,
        }
        wait_for_status(fleet, 1, "mailer")
        wait_until(is_stored, "the expectation is on disk")
        agent.signal(signal.SIGKILL)
        agent.wait_exit()
        fleet.boot("n1")
        wait_for_status(fleet, 1, "processes have ended")
        assert fleet.qd("stop", "n1/mailer", "--yes").returncode == 0
        wait_for_status(fleet, 0, "dump.timer")
        wait_until(lambda: fleet.qd_json("failures") == [], "scripts no longer get the failure")
        assert {row["target"] for row in fleet.qd_json("failures", "--all")} == {"mailer.service"}

    asyncio.run(main())
