"""Real agents send each report once."""

import signal
import time
from pathlib import Path
from typing import Any

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.fleet.test_unwatched import CHECK, apply
from tests.fleet.web_site import WebSite
from tests.needs import wrong_clock
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

OFTEN = "*/10 * * * * *"


def add(fleet: Fleet, name: str, url: str, schedule: str, *more: str) -> None:
    done = fleet.qd("contacts", "add", name, url, "--no-test", "--report", schedule, *more, TZ="UTC")
    assert done.returncode == 0, done.stderr


def once_in(seconds: int) -> str:
    """Returns a schedule with one time in a day."""
    return time.strftime("%S %M %H * * *", time.gmtime(time.time() + seconds))


def reports(phone: AlertReceiver, more: int = 0) -> list[dict[str, Any]]:
    """Returns the reports, once `more` further ones have come."""
    if more:
        phone.wait("qd status", "info", len(phone.of("qd status", "info")) + more, timeout_s=120)
    return phone.of("qd status", "info")


def kill(agent: Agent) -> None:
    agent.signal(signal.SIGKILL)
    agent.wait_exit()


def test_wrong_report_gets_one_line_and_a_right_one_is_listed(fleet: Fleet) -> None:
    fleet.boot("a")
    url = "json://127.0.0.1:9/"
    for words, zone, why in (
        ((url, "--report", "weekly"), "UTC", "as in a crontab"),
        ((url, "--report", "@weekly"), "CET-1CEST", "TZ=Europe/Berlin"),
        (("http://127.0.0.1:9/", "--ping", "1m", "--report", "@weekly"), "UTC", "gets no notifications"),
        (("goalert://127.0.0.1:9/key", "--report", "@weekly"), "UTC", "would open an incident"),
    ):
        done = fleet.qd("contacts", "add", "phone", "--no-test", *words, TZ=zone)
        assert done.returncode and why in done.stderr and done.stderr.count("\n") == 1
    done = fleet.qd("contacts", "add", "phone", url, "--no-test", "--report", "0 8 * * mon", TZ="Asia/Tokyo")
    assert "the first on Mon" in done.stdout and "08:00 JST" in done.stdout
    assert [(row["report"], row["report_timezone"]) for row in fleet.qd_json("contacts")] == [
        ("0 8 * * mon", "Asia/Tokyo")
    ]


def test_report_has_the_status_and_tells_once_what_rang(fleet: Fleet, tmp_path: Path) -> None:
    fleet.boot("a", "b")
    with WebSite() as site, AlertReceiver() as phone:
        add(fleet, "phone", phone.url, OFTEN, "--no-builtin")
        site.statuses["/shop"] = 502
        apply(fleet, tmp_path, CHECK.format(name="shop", url=site.url))
        report = phone.wait("Alerts:\n- check failed: shop", "info")
        assert "shop down" in report["message"] and report["title"].startswith("report: alpha, 2 hosts: ")
        later = reports(phone, 1)[-1]["message"]
        assert "502" in later and "check failed: shop" not in later and reports(phone) == phone.received


def test_report_comes_late_but_once_over_an_outage_and_the_death_of_each_sender(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b")
    with AlertReceiver() as phone, AlertReceiver() as clock:
        add(fleet, "clock", clock.url, OFTEN, "--no-builtin")
        phone.status = 500
        add(fleet, "phone", phone.url, once_in(10), "--no-builtin")
        wait_until(lambda: phone.refused, "a refused report", 60)
        wait_until(
            lambda: "phone" in [row["subject"] for row in fleet.qd_json("unwatched") if row["lost"]],
            "its row",
        )
        phone.delay_s, phone.status = 20, 200
        phone.wait("qd status", "info")
        kill(a)  # before the answer
        kill(b)
        for agent in (b, a):
            agent.start().wait("node.ready")
            reports(clock, 2)
            kill(agent)
        assert len(reports(phone)) == 1


def test_clock_that_jumps_ahead_sends_no_early_report_and_none_twice(fleet: Fleet, tmp_path: Path) -> None:
    (offset := tmp_path / "offset").write_text("+0")
    a = fleet.agent("a")
    a.env |= wrong_clock(offset)
    fleet.converged([a.start(), fleet.agent("b", join=a).start()])
    with AlertReceiver() as phone, AlertReceiver() as clock:
        add(fleet, "clock", clock.url, OFTEN, "--no-builtin")
        add(fleet, "phone", phone.url, once_in(3600), "--no-builtin")
        reports(clock, 1)
        offset.write_text("+2h")
        times = [each["at"] for each in reports(clock, 4)]
        assert reports(phone) == [] and times[-1] - times[-2] > 3
