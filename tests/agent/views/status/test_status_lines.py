"""Tests the sentences about error counters, wrong clocks, and changes that wait to be confirmed."""

from agent.protocol.lists.unconfirmed import ListedUnconfirmed
from agent.views.fleet.fleet_state import Fleet, PendingRollback
from agent.views.fleet.node_row import node_marks
from agent.views.status.status_lines import (
    counter_warnings,
    no_host_reachable_notice,
    notices,
    unconfirmed_texts,
)
from tests.tui.console.fake_nodes import first_frame, row

CLOCK = "clock 1h ahead of the others"


def test_counters_become_sentences_only_if_somebody_can_act() -> None:
    assert counter_warnings({"backbone_push_pull_failed": 19, "relay_no_route": 2, "paused": 4}) == []
    assert counter_warnings({"forged": 9, "unknown_key": 1058}) == []
    printed = counter_warnings({"login": 2, "flood": 1, "forged": 9, "second_key": 1, "relay_no_route": 40})
    assert [text.split()[:2] for text, _ in printed] == [["3", "logins"], ["1", "report"]]
    assert all("_" not in what + why for what, why in printed)


def test_change_is_shown_once_with_its_nodes_and_the_time_left() -> None:
    def change(number: str, node: str, ends_at: float, what: str = "/etc/motd") -> PendingRollback:
        return PendingRollback(ListedUnconfirmed(id=number, op="copy", what=what, node=node), ends_at)

    changes = [
        change("b", "web-1", 400.0),
        change("a", "web-2", 162.0, "x\x1b[2J"),
        change("a", "web-1", 161.0, "x\x1b[2J"),
    ]
    first, second = unconfirmed_texts(changes, 100.0)
    assert first.endswith("on web-1, web-2 is undone in 1:01 unless confirmed") and "\x1b" not in first
    assert second == "copy /etc/motd on web-1 is undone in 5:00 unless confirmed"


def test_wrong_clock_has_a_notice_and_a_mark() -> None:
    reasons = {
        "web-1": f"cpu over 95 %; {CLOCK}; nginx.service failed",
        "web-2": "no clock found",
        "web-3": None,
    }
    view = Fleet()
    view.fold(
        first_frame([row(name, at, reason=why) for at, (name, why) in enumerate(reasons.items(), 1)]), 0.0
    )
    reported = [printed for printed in notices(view, 0) if "clock" in printed]
    assert reported == [f"web-1: {CLOCK}: check time synchronisation"]
    marked = {one.name for one in view.rows.values() if "CLOCK" in [word for word, _, _ in node_marks(one)]}
    assert marked == {"web-1"}


def test_many_wrong_clocks_share_a_notice() -> None:
    view = Fleet()
    view.fold(first_frame([row(f"web-{at}", at, reason=CLOCK) for at in range(1, 9)]), 0.0)
    assert f"8 hosts: {CLOCK}: check time synchronisation" in notices(view, 0)


def test_machine_that_reaches_no_host_does_not_blame_the_hosts_alone() -> None:
    fleet = Fleet()
    dead = [row(f"web-{at}", at, state="dead") for at in (1, 2)]
    fleet.fold({"full": True, "rows": dead}, 0.0)
    assert no_host_reachable_notice(fleet) is None  # a host has told it
    fleet.fold({"unheard_ms": 60_000}, 0.0)
    assert no_host_reachable_notice(fleet).status.startswith("this machine reaches none of the 2 hosts")
