"""Messages about checks, certificates and a line that is down."""

from typing import Any

import msgspec
import pytest

from agent.alerts.collect.detail_lines import owned_lines
from agent.protocol.lists.checks import CHECKS, LINE_DOWN, NAME, CheckHost, LineDown
from agent.protocol.lists.listing import Listing
from discovery.identity import id_text
from tests.agent.alerts.one_sender import START_MS, Mesh

DAY_MS = 86_400_000


def check(state: str, name: str = "shop", **more: Any) -> dict[str, Any]:
    reason = "down from 3 of 3: 502" if state == "down" else None
    row = {"name": name, "mesh": "alpha", "kind": "http", "target": "https://shop/", "state": state}
    [found] = Listing.of(
        CHECKS.parse([{**row, "since_ms": 0, "reason": reason, **more}])
    ).rows  # as a keeper lists it
    return found


def on(node: int, *, absent: bool = False) -> list[dict[str, Any]]:
    return [{"node": f"n{node}", "node_id": id_text(node), "absent": absent}]


def watched() -> Mesh:
    mesh = Mesh(contacts="a")
    mesh.run(5)
    return mesh


def test_check_that_is_down_is_one_message_that_only_a_verdict_ends() -> None:
    mesh = watched()
    mesh.checks = [check("down"), check("partial", "other")]
    ((_, message),) = mesh.notifications(2)
    assert message.title == "check failed: shop"
    assert message.text.splitlines()[:3] == [
        "shop (https://shop/) is down from 3 of 3",
        "Reason: 502",
        "More: qd check shop",
    ]
    for state in ("unknown", "pending", "down"):
        mesh.checks = [check(state)]
        mesh.restart()
        assert mesh.titles(20) == []
    mesh.checks = [check("up")]
    assert mesh.messages() == [("a", "over", "shop is up after 62 s")]


@pytest.mark.slow
def test_pause_lets_no_alert_begin_and_ends_none() -> None:
    mesh = watched()
    mesh.checks = [check("down", paused=True)]
    assert mesh.titles(300) == []
    mesh.checks = [check("down", since_ms=300_000)]
    assert mesh.titles(5) == ["a: check failed: shop"]
    mesh.checks = [check("down", paused=True)]
    mesh.restart()
    assert mesh.titles(300) == []
    mesh.checks = [check("up", paused=True)]
    assert mesh.titles(5) == ["a: over: check failed: shop"]


def test_end_says_that_a_check_works_again_before_the_last_host_has_probed() -> None:
    mesh = watched()
    mesh.checks = [check("down")]
    assert mesh.titles(2) == ["a: check failed: shop"]
    mesh.checks = [check("partial", reason="only from n2: 502")]
    assert mesh.messages() == [
        ("a", "over", "shop works again after 2 s; the last probes failed only from n2: 502")
    ]


def test_end_of_a_check_that_a_host_keeps_failing_does_not_say_that_it_works() -> None:
    mesh = watched()
    mesh.checks = [check("down")]
    assert mesh.titles(2) == ["a: check failed: shop"]
    failing = [{"node": "n2", "ok": False, "age_ms": 1000, "node_id": id_text(2)}]
    partial = {"reason": "only from n2: 502", "results": failing, "every_ms": 30_000, "since_ms": 60_000}
    mesh.checks = [check("partial", in_doubt=True, **partial)]
    assert mesh.titles(58) == []
    mesh.checks = [check("partial", **partial)]
    assert mesh.messages() == [("a", "over", "shop is still partly down after 60 s, but only from n2: 502")]


def test_certificate_rings_while_its_check_waits_for_a_host_that_failed() -> None:
    mesh = watched()
    ending = {"cert_expires_at_ms": START_MS + DAY_MS, "cert_left_ms": DAY_MS, "expiring": True}
    mesh.checks = [check("up", in_doubt=True, **ending)]
    assert mesh.titles(120) == ["a: certificate expires: shop"]


def test_check_of_a_host_that_dies_and_returns_is_part_of_its_messages() -> None:
    mesh = watched()
    mesh.checks = [check("down", hosts=on(2, absent=True))]
    assert mesh.titles(10) == []
    mesh.change("dead", 2)
    assert mesh.titles(60) == ["a: host down: n2"]
    assert owned_lines(
        CHECKS.decode([check("up", "api", hosts=on(2)), *mesh.checks, check("up", "far")]), id_text(2)
    ) == ["Checks on this host: shop (down), api"]
    mesh.change("alive", 2)
    assert mesh.titles(30) == ["a: over: host down: n2"]
    mesh.checks = [check("up", hosts=on(2))]
    assert mesh.titles(60) == []


def test_check_that_stays_down_after_its_host_is_back_is_reported() -> None:
    mesh = watched()
    mesh.checks = [check("down", hosts=on(2, absent=True))]
    mesh.change("dead", 2)
    mesh.run(60)
    mesh.change("alive", 2)
    assert len(mesh.titles(30)) == 2
    mesh.checks = [check("down", hosts=on(2), since_ms=90_000)]
    assert mesh.titles(60) == ["a: check failed: shop"]


def test_check_of_a_drained_host_is_muted_until_the_work_is_over() -> None:
    mesh = watched()
    mesh.planned, mesh.checks = {id_text(2)}, [check("down", hosts=on(2))]
    assert mesh.titles(120) == [] and [alert.planned for alert in mesh.known_alerts.all_firing()] == [True]
    mesh.planned = set()
    assert mesh.titles(60) == ["a: check failed: shop"] and not mesh.known_alerts.all_firing()[0].planned


def test_checks_with_one_certificate_give_one_message_beside_that_about_a_failure() -> None:
    mesh = watched()
    ending = {"expiring": True, "cert_expires_at_ms": START_MS + 3 * DAY_MS, "cert_left_ms": 3 * DAY_MS}
    mesh.checks = [check("up", "api", **ending), check("up", **ending)]
    ((_, message),) = mesh.notifications()
    assert message.title == "certificate expires: api" and "expires in 3 days" in message.text
    mesh.checks = [check("up", "api", **ending), check("down", **ending)]
    assert mesh.titles() == ["a: check failed: shop"]


def refused(name: str, address: str = "10.0.0.5:443") -> dict[str, Any]:
    fault = {"step": "connect", "address": address, "checks": ["api", "shop"], "count": 2}
    return check("down", name, fault=fault, every_ms=60_000)


@pytest.mark.slow
def test_checks_of_a_closed_port_give_one_message_though_each_probes_at_its_own_time() -> None:
    mesh = watched()
    mesh.checks = [refused("shop"), check("up", "api")]
    ((_, message),) = mesh.notifications(55)
    assert "Also at 10.0.0.5:443, not notified separately: api" in message.text
    mesh.checks = [refused("shop"), refused("api"), refused("mail", "10.0.0.5:25"), check("down", "wiki")]
    assert mesh.titles(600) == ["a: check failed: mail", "a: check failed: wiki"]
    mesh.checks[0] = check("up")
    assert mesh.titles(55) == ["a: over: check failed: shop"]
    mesh.checks[1] = check("up", "api")
    assert mesh.titles(600) == []


@pytest.mark.slow
def test_message_about_a_closed_port_hides_no_other_trouble() -> None:
    mesh = watched()
    mesh.checks = [refused("api"), refused("shop")]
    assert mesh.titles() == ["a: check failed: api"]
    mesh.checks = [check("down", "api"), check("up")]  # the port is back, but one URL stays at 502
    assert mesh.titles(600) == []
    mesh.checks = [refused("api"), refused("shop")]
    assert mesh.titles() == ["a: check failed: shop"]

    mesh = watched()
    mesh.checks = [refused("api"), refused("shop")]
    assert len(mesh.titles()) == 1
    mesh.checks = [check("up", "api"), check("down")]
    assert mesh.titles() == ["a: over: check failed: api", "a: check failed: shop"]


@pytest.mark.slow
def test_expired_certificate_is_one_message_for_all_its_checks_also_after_a_warning() -> None:
    def sites(state: str, left_ms: int) -> list[dict[str, Any]]:
        fault = {"step": "tls", "address": "10.0.0.5:443"} if state == "down" else None
        more = {"cert_expires_at_ms": START_MS, "cert_left_ms": left_ms, "fault": fault, "every_ms": 60_000}
        return [check(state, name, expiring=True, **more) for name in ("api", "shop")]

    for state, left_ms, warning in (("pending", -1, []), ("up", DAY_MS, ["a: certificate expires: api"])):
        mesh = watched()
        mesh.checks = sites(state, left_ms)
        assert mesh.titles(300) == warning
        mesh.checks = sites("down", -1)
        assert mesh.titles(60) == ["a: check failed: api"]
        mesh.checks = sites("up", -1)  # it counts as replaced after three probes
        assert mesh.titles(130) == ["a: over: check failed: api"]
        mesh.checks = [check("up", "api"), check("up")]
        assert len(mesh.titles(300)) == len(warning)


def test_line_that_is_down_is_one_message_for_all_its_hosts_and_checks() -> None:
    mesh, rows = watched(), [check("unknown"), check("unknown", "api")]
    line = LineDown(
        [CheckHost(f"n{node}", id_text(node)) for node in (1, 2)], ["shop", "api"], "502", "alpha"
    )
    mesh.checks = rows + CHECKS.more_rows({LINE_DOWN: msgspec.to_builtins(line)})
    ((_, message),) = mesh.notifications()
    assert message.title == "check failed: line of n1, n2 is down" and "2 checks: shop, api" in message.text
    assert "fail on n1, n2 (502)" in message.text
    mesh.checks = rows
    assert mesh.messages() == [("a", "over", "the line of n1, n2 is back after 20 s")]


@pytest.mark.parametrize("spread_s", [0, pytest.param(60, marks=pytest.mark.slow)])
def test_dead_name_server_is_one_notification_for_two_hundred_checks(spread_s: int) -> None:
    mesh = watched()
    names = [f"site-{number}" for number in range(200)]
    mesh.checks = [check("up", name) for name in names]
    for state, prefix in (("down", ""), ("up", "over: ")):
        for number, name in enumerate(names):
            mesh.checks[number] = check(state, name, group=NAME, group_size=201)
            mesh.run(spread_s // 10 * (number % 20 == 19))
        ((_, message),) = mesh.notifications()
        assert message.title.startswith(f"{prefix}check failed: site-0, ") and "200 checks: " in message.text
