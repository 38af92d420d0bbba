"""Tests of nodes on simulated hosts: evidence of a death across the network, an unplugged cable, and a clock that is
an hour off."""

import json
import signal
from pathlib import Path

import pytest

from tests.fleet.namespaces import Host, lan
from tests.needs import wrong_clock
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def rows(host: Host, via: str) -> dict[str, dict]:
    return {row["name"]: row for row in host.asked("nodes", "--via", via)}


def wait_for_answers(host: Host, via: str, *names: str) -> None:
    wait_until(
        lambda: all((r := rows(host, via).get(n)) and r["rtt_ms"] is not None for n in names),
        f"{via} has answers of {names}",
    )


def test_killed_agent_on_another_host_is_told_apart_from_an_unplugged_cable(tmp_path: Path) -> None:
    with lan(tmp_path) as net:
        one, two, three = net.host(), net.host(), net.host()
        a = one.agent("a", "--suspicion-ms", "3000").start()
        a.wait("node.ready")
        b = two.agent("b", "--suspicion-ms", "3000", join=one).start()
        c = three.agent("c", "--suspicion-ms", "3000", join=one).start()
        for agent, others in ((a, "bc"), (b, "ac"), (c, "ab")):
            for other in others:
                agent.wait("node.joined", node=other)
        wait_for_answers(one, "a", "b", "c")
        wait_for_answers(two, "b", "a", "c")

        three.cut()
        assert a.wait("node.changed", node="c", to="dead")["source"] == "silent"
        assert b.wait("node.changed", node="c", to="dead")["source"] == "silent"
        three.mend()
        a.wait("node.changed", 60.0, node="c", frm="dead", to="alive")
        b.wait("node.changed", 60.0, node="c", frm="dead", to="alive")
        wait_for_answers(one, "a", "c")
        wait_for_answers(two, "b", "c")

        before = len(a.events)
        c.signal(signal.SIGKILL)
        found = wait_until(
            lambda: [
                e
                for e in a.events[before:]
                if e["kind"] == "node.changed" and e["node"] == "c" and e["to"] == "dead"
            ],
            "c dead in the view of a",
        )
        assert found[0]["source"] == "exited"
        assert set(rows(one, "a")["c"]["evidence"]["by"]) == {"a", "b"}


def test_op_crosses_hosts_and_is_left_in_every_view(tmp_path: Path) -> None:
    with lan(tmp_path) as net:
        one, two = net.host(), net.host()
        a = one.agent("a", "--suspicion-ms", "120000").start()
        a.wait("node.ready")
        b = two.agent("b", "--suspicion-ms", "120000", join=one).start()
        a.wait("node.joined", node="b")
        done = one.qd("kill", "b", "--via", "a", "--json")
        (answer,) = json.loads(done.stdout)
        assert (answer["result"], answer["route"]) == ("done", "direct")
        assert b.wait_exit() == 0
        assert a.wait("node.evicted", node="b")["source"] == "left"


def test_clock_an_hour_off_changes_nothing_and_is_reported(tmp_path: Path) -> None:
    ahead = wrong_clock("+1h")
    with lan(tmp_path) as net:
        one, two = net.host(), net.host(**ahead)
        a = one.agent("a").start()
        a.wait("node.ready")
        two.agent("b", join=one).start()
        a.wait("node.joined", node="b")
        assert rows(one, "a")["b"]["since_ms"] < 60_000
        wait_until(
            lambda: rows(one, "a")["b"]["reason"] == "clock 1h ahead of the others", "b marks itself", 60
        )
        assert rows(one, "a")["a"]["reason"] is None
        done = one.qd("drain", "b", "--via", "a", "--json")
        (answer,) = json.loads(done.stdout)
        assert answer["result"] in ("done", "accepted"), answer
        assert 3_590_000 < answer["skew_ms"] < 3_610_000
        wait_until(lambda: rows(one, "a")["b"]["state"] == "draining", "b draining in the view of a")
