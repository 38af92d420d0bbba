"""Tests of a node's page as text: problems come first, and every value names its source."""

import asyncio
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.protocol.lists.listing import Listing
from agent.protocol.unanswered import Unanswered
from agent.text.safe_text import width
from agent.views.drawing.glyphs import UNICODE
from agent.views.drawing.spans import line_text
from agent.views.events.event_rows import EventRow
from discovery.errors import Unreachable
from tests.tui.console.console_fixture import console
from tests.tui.console.fake_lists import daemon
from tests.tui.console.fake_nodes import row
from tests.tui.model.host_page.printed_page import CELLS, host_state, printed_page
from tests.tui.model.ops.test_service_ref import unit
from tui.cli.commands.monitor import node
from tui.cli.program import COMMANDS, SECTIONS
from tui.model.host_page import node_sections, panels
from tui.model.host_page.facts import event_lines
from tui.model.host_page.node_details import NodeDetails

NAME, NUMBER = "alpha.broker.77b1e9", 0x77B1E9
FAILED = {"source": "daemon", "action": None, "target": "crasher", "reason": "exit status 3"}
DOC: dict[str, Any] = {
    "answered_by": NAME,
    "age_ms": 0,
    "daemons": [
        daemon("crasher", NAME, NUMBER, state="crash_looping", until_ms=60_000, reason="exit status 3")
    ],
    "held_back": [{"what": "start daemon crasher", "reason": "crash-looping", "in_ms": 60_000}],
    "recent_failures": [{**FAILED, "age_ms": age} for age in (90_000, 60_000, 30_000)]
    + [{**FAILED, "target": "web", "age_ms": 10_000, "until_in_ms": None, "retry_after_ms": 30_000}],
    "peers": [
        {"peer": "alpha.gateway.4f1a77", "rtt_ms": 0.31, "health": "healthy", "maintenance": "active"},
        {"peer": "alpha.compute.9e02f1", "rtt_ms": None, "health": "unreachable", "reason": "exited"},
    ],
    "replicas": [
        {
            "chain": "orders",
            "holders": [NAME, "alpha.gateway.4f1a77"],
            "held": 2,
            "desired": 3,
            "leader": NAME,
            "intent": "drop",
        }
    ],
    "stats": {"ticks": 4210, "late_ticks": 0, "dropped": 0},
    "why": [],
}


def page(doc: dict[str, Any], passed_ms: float = 0.0, state: str = "degraded") -> list[str]:
    listed = row(NAME, NUMBER, state=state, reason="daemon crasher crash-looping")
    lines = printed_page(listed, doc, passed_ms).splitlines()
    assert all(width(line) <= CELLS for line in lines)
    return lines


def failure_lines(doc: dict[str, Any], passed_ms: float = 0.0) -> list[str]:
    """Returns the lines of the Failures panel, with only the seconds of each time."""
    panel = panels.failures(host_state(row(NAME, NUMBER), doc, passed_ms), 90)
    return [" ".join(line_text(line)[len("07:59") :].split()) for each in panel.rows for line in each.lines]


def places(lines: list[str], *titles: str) -> list[int]:
    return [
        next(at for at, line in enumerate(lines) if re.match(rf"{re.escape(title)} (\(.*\) )?─", line))
        for title in titles
    ]


def test_page_lists_waiting_work_before_facts() -> None:
    found = places(
        page(DOC), "Problems", "Pending actions", "Events", "Vitals", "Services", "Facts", "Other nodes"
    )
    assert found == sorted(found)


def test_page_has_what_is_in_trouble_before_the_vitals_and_what_is_well_after_them() -> None:
    def first_mentions(disk: str, service: str) -> list[str]:
        nginx = {**unit("nginx.service", service), "failing": service == "failed"}
        units = [nginx, unit("systemd-journald.service", "running")]
        text = "\n".join(page({"disks": [{"mount": "/srv", "state": disk}], "services": units}))
        assert "journald" not in text
        return sorted(("/srv", "nginx", "Vitals"), key=text.index)

    assert first_mentions("ok", "running") == ["Vitals", "nginx", "/srv"]
    assert first_mentions("full", "running") == ["/srv", "Vitals", "nginx"]
    assert first_mentions("ok", "failed") == ["nginx", "Vitals", "/srv"]


def test_page_begins_with_what_changed_before_the_trouble() -> None:
    change = {"text": "libssl3 3.0.15 → 3.0.17", "before_ms": 240_000, "well_on": ["web-2"], "ill_on": []}
    printed = page({**DOC, "changes": [change, {**change, "text": "\x1b[2J"}, *[change] * 9]})
    at = next(at for at, line in enumerate(printed) if "Recent changes (possibly the cause)" in line)
    assert printed[at + 1].strip() == "libssl3 3.0.15 → 3.0.17, 4 min before; also on web-2, which is healthy"
    assert any("and 3 more; `qd changes` lists them" in line for line in printed)
    assert not any("Recent changes" in line or "\x1b" in line for line in page({**DOC, "changes": []}))


def test_page_says_why_and_until_when_a_node_is_avoided() -> None:
    slow = {"peer": "web-2", "reason": "rtt 312 ms, over 250 ms", "age_ms": 30_000, "expires_in_ms": 270_000}
    text = "\n".join(page({**DOC, "avoid_list": [slow]}, passed_ms=10_000))
    assert "web-2: rtt 312 ms, over 250 ms; ends in 4:20" in text


def test_page_lists_healthy_values_and_their_source() -> None:
    text = "\n".join(page(DOC))
    assert "reported by the host itself, 0s old" in text and "avoids      no node" in text
    assert "maintenance none" in text
    other = "\n".join(page({**DOC, "answered_by": "alpha.gateway.4f1a77"}, passed_ms=4_000))
    assert "alpha.gateway.4f1a77, 4s old: the host itself didn't respond" in other and "avoids" not in other


def test_page_of_a_dead_node_names_the_replica_and_its_age_in_every_section() -> None:
    last = {
        **DOC,
        "answered_by": "alpha.gateway.4f1a77",
        "age_ms": 26_000,
        "last_vitals": {"cpu": 0.97, "mem": None},
    }
    lines = page(last, passed_ms=2_000, state="dead")
    text = "\n".join(lines)
    assert "the copy of its record on alpha.gateway.4f1a77, 28s old" in text
    assert "last loads  cpu 97%" in text and "maintenance active" not in text
    places(lines, "Services (1, as of 28s ago)", "Failures (4, as of 28s ago)")


def test_page_of_a_dead_node_has_the_services_and_failures_of_its_last_report() -> None:
    services = [unit("nginx.service", "running"), unit("apt-daily.service", "starting")]
    failures = [{"source": "unit", "target": "redis.service", "reason": "exit status 7", "age_ms": 5_000}]
    text = "\n".join(page({"last_seen": {"services": services, "failures": failures}}, state="dead"))
    assert re.search(r"nginx +unit +was running", text) and re.search(r"redis\S* +exit status 7", text)
    assert "apt-daily" not in text


def test_page_prefers_the_list_of_failures_which_also_has_units() -> None:
    listed = {"source": "unit", "target": "nginx.service", "reason": "exit status 1", "age_ms": 5_000}
    listed["at_ms"] = 1_799_999_995_000
    assert failure_lines({**DOC, "failures": [{**listed, "node_id": f"{NUMBER:016x}"}]}) == [
        ":55 nginx exit status 1"
    ]


def test_page_has_only_the_last_spec_change_among_its_events() -> None:
    why = [{"kind": "spec.applied", "by": "ops", "reason": f"added {name}"} for name in "abc"]
    assert [line[-1] for line in page({"why": why}) if "the spec" in line] == ["c"]


class OneHost:
    """A resolver and its client, for a host that has only the list `services`."""

    def __init__(self, services: list[dict[str, Any]]) -> None:
        self.client = self
        self._services = services

    async def resolve(self, text: object) -> OneHost:
        return self

    via_own_mesh = resolve

    async def fetch(self, spec: Any, query: object, on_partial: object = None) -> Listing:
        if spec.name == "disks":
            raise Unreachable("no route")
        if spec.name == "hardware":
            return Listing(missing=Unanswered(silent={NAME}))
        return Listing(self._services if spec.name == "services" else []).decoded(spec)

    fetch_progressively = fetch


def node_output(services: list[dict[str, Any]]) -> str:
    return asyncio.run(node._page_text(OneHost(services), {"node": row(NAME, NUMBER)}, with_agent=False))


@pytest.mark.parametrize(("is_terminal", "word"), [(True, "problem"), (False, "alive")])
def test_host_with_a_failed_unit_is_alive_only_for_scripts(
    monkeypatch: pytest.MonkeyPatch, is_terminal: bool, word: str
) -> None:
    monkeypatch.setattr(node, "is_terminal", lambda stream: is_terminal)
    failed = {**unit("nginx.service", "failed"), "failing": True, "node_id": f"{NUMBER:016x}"}
    assert node_output([failed]).splitlines()[1].split()[1] == word


def test_list_that_cannot_be_fetched_does_not_look_empty() -> None:
    printed = node_output([])
    assert "Can't load disks, hardware: no route" in printed and "Can't load hardware: " in printed
    assert "No problems" not in printed and "No file systems" not in printed and "No services" in printed
    assert "oading" not in printed and "Processes" not in printed


def test_repeated_failure_is_one_line_with_its_newest_time() -> None:
    lines = failure_lines(DOC)
    assert lines == [":50 web exit status 3 retry in 0:20", ":30 crasher exit status 3 ×3"]


def test_only_the_newest_failure_of_a_daemon_says_how_long_it_rests() -> None:
    def printed(*failures: dict[str, Any]) -> list[str]:
        return failure_lines({"recent_failures": [{**FAILED, **each} for each in failures]}, 1_000.0)

    first = {"reason": "exit status 1", "age_ms": 60_000, "until_in_ms": 240_000}
    assert printed(first, {"age_ms": 9_000, "until_in_ms": 21_000}) == [
        ":50 crasher exit status 3 retry in 0:20",
        ":59 crasher exit status 1",
    ]
    copied = {"at_ms": 1_799_999_990_000, "age_ms": 9_000, "until_ms": 1_800_000_020_000}
    assert printed(copied) == [":50 crasher exit status 3 retry in 0:20"]


def test_of_many_failures_the_newest_are_shown() -> None:
    ring = [{**FAILED, "target": f"d{age}", "age_ms": age * 1_000} for age in range(256, 0, -1)]
    lines = failure_lines({"recent_failures": ring})
    assert (lines[0], lines[-1]) == (":59 d1 exit status 3", ":40 d200 exit status 3")


def test_peers_with_trouble_come_first() -> None:
    lines = [line_text(line) for line in node_sections.peers(NodeDetails.decode(DOC), 90, UNICODE)]
    assert "unreachable, exited" in lines[0] and "0.3ms  healthy" in lines[1]


def test_page_names_the_code_that_runs_and_another_copy_beside_it() -> None:
    code = {"folder": "/srv/copy", "version": "0.3.0", "others": ["/opt/quarterdeck"]}
    reported = "\n".join(page({**DOC, "code": code}))
    assert "/srv/copy, 0.3.0" in reported and "another copy is installed in /opt/quarterdeck" in reported
    assert "another copy" not in "\n".join(page({**DOC, "code": {**code, "others": []}}))


def test_replica_that_lacks_holders_or_is_given_up_says_so() -> None:
    [line] = node_sections.replicas(NodeDetails.decode(DOC), 90, UNICODE)
    assert (
        "2/3 held" in line_text(line)
        and "will be dropped" in line_text(line)
        and ("    2/3 held", "hot") in line
    )


def test_counters_at_zero_are_only_named() -> None:
    lines = [line_text(line).strip() for line in node_sections.stats(NodeDetails.decode(DOC), 90)]
    assert lines == ["ticks  4210", "0: late_ticks, dropped"]


def test_lease_event_has_no_state() -> None:
    moved = EventRow(
        {"kind": "lease.changed", "to": "alpha.gateway.4f1a77", "at_ms": 0, "source": "heard"}, 0
    )
    assert (moved.role, moved.state_change, moved.fields.to_state) == ("text", ("", ""), "")
    assert "alpha.gateway.4f1a77 publishes mesh" in line_text(event_lines([moved], 90, UNICODE)[0])


def test_event_from_days_before_the_others_has_a_date() -> None:
    day_ms = 86_400_000
    seen = [EventRow({"kind": "node.ready", "at_ms": at * day_ms + day_ms / 2}, 0) for at in (19_000, 19_002)]
    old, new = (line_text(line).split()[0] for line in event_lines(seen, 90, UNICODE))
    assert len(old) == len("01-08") and new.count(":") == 2


@given(
    st.dictionaries(
        st.sampled_from(["peers", "replicas", "recent_failures", "stats", "last_vitals", "daemons"]),
        st.none()
        | st.text(max_size=5)
        | st.lists(st.none() | st.dictionaries(st.text(max_size=9), st.none())),
    )
)
@pytest.mark.slow
def test_page_of_an_invalid_document_never_raises(doc: dict[str, Any]) -> None:
    page({**DOC, **doc})


def test_sections_of_the_help_name_only_commands_there_are() -> None:
    named = [name for names in SECTIONS.values() for name in names]
    assert set(named) <= set(COMMANDS) and len(named) == len(set(named))


# -- rows on the page


PROCESS = {
    "pid": 4711,
    "user": "www",
    "cpu": 0.97,
    "mem_bytes": 5_000_000,
    "since_ms": 60_000,
    "start_ticks": 9,
    "boot": "ab",
}


@pytest.mark.slow
def test_keys_act_on_the_row_under_the_cursor_and_above_all_rows_on_the_node() -> None:
    of = {"node": NAME, "node_id": f"{NUMBER:016x}", "mesh": "alpha"}
    services = [{**unit("nginx.service", "running"), **of}]
    processes = [{**PROCESS, **of, "service": "nginx.service", "command": "nginx: worker"}]

    async def main() -> None:
        async with console(size=(100, 40)) as here:
            here.client.doc = {**DOC, "node": {}}
            here.client.lists = {"services": services, "processes": processes}
            await here.press("down", "enter")
            await here.shows("Failures 3", "nginx")
            await here.press("enter")
            await here.shows("Facts", "crasher")
            await here.press(":cordon")
            await here.shows("Cordon 1 host")
            await here.press("escape", "down", "t")
            await here.shows("Start 1 daemon", f"{NAME}/crasher", "its crash count is reset")
            await here.press("escape", "right", "right", "right")
            await here.shows("4711")
            await here.press("x")
            await here.shows("Stop 1 process", "4711")
            await here.press("escape", ":cordon")
            assert here.app.overlays.current is None, "an op on nodes is none on a process"
            await here.press("l")
            await here.shows("Logs nginx.service on")
            await here.press("-")
            await here.shows("› alpha.broker.77b1e9", "nginx.service")

    asyncio.run(main())
