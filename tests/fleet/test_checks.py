"""Tests of checks with real agents and a real web server. `tests/sim/test_check_histories.py` has deaths and splits."""

import signal
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from agent.protocol.lists.checks import CHECKS
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.fleet.test_secrets import set_secret
from tests.fleet.web_site import WebSite
from tests.waiting import eventually, wait_until

pytestmark = pytest.mark.fleet

SPEC = """
[[check]]
name = "shop"
url = "{site}/shop"
contains = "well"
every = "2s"
timeout = "20s"

[[check]]
name = "api"
url = "{site}/api"
every = "2s"
timeout = "20s"
count = 1
secrets = {{ Authorization = "token" }}

[[alert]]
name = "check failed"
to = ["{receiver}"]
"""


@dataclass
class Watched:
    fleet: Fleet
    agents: list[Agent]
    site: WebSite
    receiver: AlertReceiver
    applied: str

    def row(self, name: str, via: Agent | None = None) -> dict[str, Any]:
        found = self.fleet.ask(via or self.agents[0], lambda client: client.fetch(CHECKS)).wire_form()
        return next((row for row in found.rows if row["name"] == name), {"state": None, "reason": None})

    def wait(self, name: str, state: str, hosts: int, via: Agent | None = None) -> dict[str, Any]:
        def is_reached() -> dict[str, Any] | None:
            row = self.row(name, via)
            results = [each for each in row.get("results") or () if each["ok"] == (state == "up")]
            return row if row["state"] == state and len(results) == len(row["results"]) == hosts else None

        return wait_until(is_reached, f"{name} is {state} on {hosts} hosts")


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watched]:
    folder = tmp_path_factory.mktemp("checks")
    with Fleet(folder / "home") as fleet, WebSite() as site, AlertReceiver() as receiver:
        fleet.init()
        agents = fleet.boot("a", "b", "c", flags=("--metrics", "0"))
        site.statuses["/shop"] = 502
        (folder / "spec.toml").write_text(SPEC.format(site=site.url, receiver=receiver.url))
        done = fleet.qd("apply", str(folder / "spec.toml"), "--yes")
        assert done.returncode == 0, done.stderr
        yield Watched(fleet, agents, site, receiver, done.stderr)


def test_check_with_secret_waits_for_it_and_sends_it_as_header(watched: Watched) -> None:
    assert "! check api: its `secrets` are sent unencrypted over http://" in watched.applied
    wait_until(lambda: "secret token is missing" in (watched.row("api")["reason"] or ""), "the reason")
    assert watched.row("api")["state"] == "unknown" and not watched.site.requests["/api"]
    assert set_secret(watched.fleet, "token", b"Basic two\nlines").returncode == 0
    wait_until(
        lambda: "token can't be sent as a header" in (watched.row("api")["reason"] or ""), "the reason"
    )
    assert watched.row("api")["state"] == "unknown"
    assert set_secret(watched.fleet, "token", b"Bearer s3cret\n").returncode == 0
    wait_until(lambda: watched.site.authorizations.get("/api") == "Bearer s3cret", "the header")
    assert watched.site.authorizations["/shop"] is None


@pytest.mark.main_path
def test_failing_site_is_down_everywhere_and_gives_one_message_and_one_end(watched: Watched) -> None:
    fleet, receiver = watched.fleet, watched.receiver
    row = watched.wait("shop", "down", 3)
    assert (row["kind"], row["mesh"], row["target"]) == ("http", "alpha", f"{watched.site.url}/shop")
    assert row["reason"].endswith(" of 3 hosts: 502 Bad Gateway") and row["recent"].endswith("d")
    assert receiver.wait("502 Bad Gateway")["title"] == "check failed: shop"
    assert "down, partial" in fleet.qd("checks", "state:dwn").stderr
    table = fleet.qd("checks", "state:down").stdout
    assert "shop" in table and "502 Bad Gateway" in table and "/api" not in table
    with urllib.request.urlopen(f"http://{watched.agents[0].wait('metrics.ready')['addr']}/fleet") as answer:
        metrics = answer.read().decode()
    assert 'quarterdeck_check_up{check="shop",kind="http",mesh="alpha"} 0.0' in metrics
    assert watched.site.url not in metrics and "Bad Gateway" not in metrics

    del watched.site.statuses["/shop"]
    assert 0 <= watched.wait("shop", "up", 3)["uptime"] < 1
    outages = [row for row in fleet.qd_json("failures", "--all") if row["source"] == "check"]
    assert any(row["target"] == "shop" and "502 Bad Gateway" in row["reason"] for row in outages)
    assert fleet.qd_json("failures", "source:check") == []
    assert "use `qd check shop`" in fleet.qd("checks", "shop").stderr
    page = fleet.qd("check", "shop").stdout
    assert page.count("200 OK") == 3 and "502 Bad Gateway" in page.partition("changes, newest first")[2]
    events = [event for event in fleet.qd_json("events") if event.get("subject") == "shop"]
    assert {"check.down", "check.recovered"} <= {event["kind"] for event in events}
    assert 0 <= fleet.qd_json("check", "shop", "--since", "90d")["uptime"] < 1
    assert receiver.wait("shop", "over")["message"].startswith(("shop is up ", "shop works again "))
    assert [each["word"] for each in receiver.received] == ["firing", "over"]


def test_job_waits_until_a_check_that_was_up_succeeds_again(watched: Watched, tmp_path: Path) -> None:
    fleet, go_on = watched.fleet, tmp_path / "go-on"
    watched.site.statuses.pop("/shop", None)
    watched.wait("shop", "up", 3)
    script = f"until test -e {go_on}; do sleep 0.1; done"
    with ThreadPoolExecutor() as background:
        job = background.submit(fleet.qd, "run", "--rolling", "a", "--", "sh", "-c", script, timeout_s=120)
        try:
            watched.agents[0].wait("job.run")
            watched.site.statuses["/shop"] = 502
            go_on.touch()
            reasons = lambda: [event["reason"] or "" for event in watched.agents[0].of("job.check")]  # noqa: E731
            wait_until(
                lambda: any("check shop failing" in reason for reason in reasons()),
                "the job says why it waits",
            )
        finally:
            go_on.touch()
            watched.site.statuses.pop("/shop", None)
        assert job.result().returncode == 0
    watched.wait("shop", "up", 3)


@pytest.mark.soak
def test_check_outlives_its_prober_and_a_restart_of_all_hosts(watched: Watched, tmp_path: Path) -> None:
    fleet = watched.fleet
    assert set_secret(fleet, "token", b"Bearer s3cret\n").returncode == 0
    watched.site.statuses["/shop"] = 502
    watched.wait("shop", "down", 3)
    del watched.site.statuses["/shop"]
    [result] = watched.wait("api", "up", 1)["results"]
    watched.site.statuses["/api"] = 503
    watched.receiver.wait("503 Service")
    dead = watched.agents["abc".index(result["node"])]
    others = [agent for agent in watched.agents if agent is not dead]
    dead.signal(signal.SIGKILL)
    wait_until(
        lambda: watched.wait("api", "down", 1, others[0])["results"][0]["node"] != result["node"],
        "a new prober",
    )
    stopped_s = time.monotonic()
    for agent in others:
        agent.stop()
    again = fleet.boot("a", "b", "c")

    # The killed host may answer with an older history, until it has fetched that of the others.
    @eventually
    def _() -> None:
        waited_ms = (time.monotonic() - stopped_s) * 1000
        assert watched.wait("api", "down", 1, again[0])["since_ms"] > waited_ms
        assert watched.wait("shop", "up", 3, again[1])["uptime"] < 1

    del watched.site.statuses["/api"]
    watched.receiver.wait("api is up", "over")
    # a sender that dies during a delivery has its message repeated, under the same id
    assert len({each["id"] for each in watched.receiver.received if "api" in each["title"]}) == 1
