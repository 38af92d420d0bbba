"""Tests that a clock set back and damaged files in `run/` neither block commands nor hide a node."""

import json
import os
import signal
from pathlib import Path

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.fleet.test_unwatched import CHECK, add_contact, apply
from tests.fleet.web_site import WebSite
from tests.needs import wrong_clock
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def test_node_whose_clock_was_set_back_is_heard_at_once(fleet: Fleet) -> None:
    a = fleet.agent("a").start()
    a.wait("node.ready")
    b = fleet.agent("b", join=a)
    b.env |= wrong_clock("+1h")
    b.start()
    a.wait("node.joined", node="b")
    b.signal(signal.SIGKILL)
    b.wait_exit()
    a.wait("node.changed", node="b", to="dead")
    b.env["FAKETIME"] = "-1h"
    b.start()
    b.wait("node.ready")
    a.wait("node.changed", node="b", frm="dead")
    assert "old_salt" not in fleet.qd_json("node", "a", "--via", "a")["counters"]


def test_damaged_run_files_block_neither_nodes_nor_commands(fleet: Fleet) -> None:
    a = fleet.agent("a").start()
    a.wait("node.ready")
    run = fleet.home / "run"
    mine = json.loads((run / "alpha.a.json").read_text())
    for number, change in enumerate(({"pid": -1}, {"addr": "nonsense"}, {"pid": 2**90}, {"addr": "h:99999"})):
        (run / f"alpha.bad{number}.json").write_text(json.dumps(mine | change))
    (run / "alpha.half.json").write_text("{")
    (run / "alpha.endless.json").symlink_to("/dev/zero")
    os.mkfifo(run / "alpha.fifo.json")
    b = fleet.agent("b").start()
    b.wait("node.joined", node="a")
    done = fleet.qd("nodes", "--json")
    assert done.returncode == 0, done.stderr
    wait_until(lambda: set(fleet.rows(a)) == {"a", "b"}, "a sees b and answers")


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_wrong_date_erases_nothing_and_sends_nothing(fleet: Fleet, tmp_path: Path, size: int) -> None:
    offset = tmp_path / "offset"
    offset.write_text("+0")
    a = fleet.agent("a")
    a.env |= wrong_clock(offset)
    a.start().wait("node.ready")
    fleet.converged([a, *(fleet.agent(name, join=a).start() for name in "bc"[: size - 1])])
    with WebSite() as site, AlertReceiver() as phone:
        add_contact(fleet, "phone", phone)
        apply(
            fleet,
            tmp_path,
            CHECK.format(name="shop", url=site.url) + '[[check]]\nname = "job"\nheartbeat = "1h"\n',
        )
        wait_until(lambda: fleet.qd("heartbeat", "job", "--via", "a").returncode == 0, "the job reports")

        def fail_and_mend(count: int) -> None:
            site.statuses["/shop"] = 502
            phone.wait("502", count=count)
            site.statuses.clear()
            assert "days" not in phone.wait("shop", "over", count)["message"]

        fail_and_mend(1)
        offset.write_text("+800d")
        fail_and_mend(2)
        a.stop()
        offset.write_text("-800d")
        a.start().wait("node.ready")
        wait_until(
            lambda: {row["state"] for row in fleet.qd_json("checks", "--via", "a")} == {"up"}, "all are up"
        )
        shop = fleet.qd_json("check", "shop", "--via", "a")
        assert [each["state"] for each in shop["history"]["changes"]].count("down") == 2
        assert shop["uptime"] < 1 and not phone.of("job")


def kill_both_and_start_first_a_year_back(a: Agent, b: Agent) -> None:
    for agent in (a, b):
        agent.signal(signal.SIGKILL)
        agent.wait_exit()
    a.env |= wrong_clock("-365d")
    a.start().wait("node.ready")


def test_host_whose_clock_is_a_year_back_sends_last_and_swallows_nothing(
    fleet: Fleet, tmp_path: Path
) -> None:
    a, b = fleet.boot("a", "b")
    with WebSite() as site, AlertReceiver() as phone:
        add_contact(fleet, "phone", phone)
        apply(fleet, tmp_path, CHECK.format(name="shop", url=site.url))

        def fail_and_mend(count: int) -> str:
            site.statuses["/shop"] = 502
            alert_id = phone.wait("502", count=count)["id"]
            site.statuses.clear()
            # The third resolution waits for twice the longest gap between the failures.
            assert "days" not in phone.wait("shop", "over", count, timeout_s=200)["message"]
            rows = fleet.qd_json("alerts", "--via", "a")
            return next(row["by"] for row in rows if row["id"] == alert_id)

        fail_and_mend(1)
        kill_both_and_start_first_a_year_back(a, b)
        assert fail_and_mend(2) == "a"
        fleet.converged([a, b.start()])
        assert fail_and_mend(3) == "b"


def test_outage_is_not_dated_by_a_host_whose_clock_is_back_and_not_yet_compared(
    fleet: Fleet, tmp_path: Path
) -> None:
    a, b = fleet.boot("a", "b")
    kill_both_and_start_first_a_year_back(a, b)

    def down(via: str) -> list[dict]:
        return [row for row in fleet.qd_json("checks", "--via", via) if row["state"] == "down"]

    with WebSite() as site:
        site.statuses["/shop"] = 502
        apply(fleet, tmp_path, CHECK.format(name="shop", url=site.url))
        wait_until(lambda: down("a"), "a has the outage")
        fleet.converged([a, b.start()])
        wait_until(lambda: [len(row["results"]) for row in down("a")] == [2], "both probe")
        a.stop()
        (row,) = wait_until(lambda: down("b"), "b has the outage")
        assert row["since_ms"] < 3_600_000
