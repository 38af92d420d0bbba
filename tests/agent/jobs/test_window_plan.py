"""Tests the windows of `[[patch]]`: their entry, their job, what a host checks before its turn, and their report."""

import msgspec
import pytest

from agent.alerts.alert_record import Alert
from agent.alerts.evaluation import FIRING, described_by
from agent.alerts.messages import make_notification
from agent.chain.admin.admin_state import Job
from agent.chain.admin.windows import window_id
from agent.chain.hlc import Position
from agent.jobs.job_rows import MeshView, job_rows
from agent.jobs.job_state import HostStep, KnownJobs, Progress, next_hosts
from agent.jobs.patch_round import packages_text
from agent.jobs.window_plan import (
    KnownHost,
    holds_windows,
    open_since,
    plan_window,
    sees_majority,
    why_not_wanted,
)
from agent.spec.parser import read_spec
from agent.spec.patch_entries import preview
from agent.views.jobs import JobRow
from discovery.errors import LocalError
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.member import Record

HOUR = 3_600_000
START = 1_806_195_600_000
"""2027-03-28 03:00 in Berlin, where 02:30 doesn't exist on that day."""
KEYS = {"name": '"night"', "schedule": '"30 2 * * *"', "timezone": '"Europe/Berlin"', "on": '"node=*"'}
JOB = window_id("night", START)


def entry(**keys):
    lines = (f"{key} = {value}" for key, value in (KEYS | keys).items() if value is not None)
    return read_spec("\n".join(["[[patch]]", *lines])).patch[0]


def record(name, **fields):
    facts = {"kind": "compute", "state": State.ALIVE, "level": 4, "host": name.encode()[:8], **fields}
    return Record(
        pub=name.encode().ljust(32), mesh="lab", name=name, incarnation=1, version=1, addrs=[], **facts
    )


A, B, C = (record(name, tags={"rack": rack}) for name, rack in ("a1", "b1", "c2"))
NAMES = {id_text(each.id): each.name for each in (A, B, C)}
HERE = [KnownHost(each, True) for each in (C, B, A)]


def names(args):
    return ["".join(NAMES[host] for host in batch) for batch in args.batches]


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *((key, None) for key in ("schedule", "timezone", "on")),
        *(
            ("schedule", '"sunday"'),
            ("timezone", '"CEST"'),
            ("on", '""'),
            ("on", '"web"'),
            ("window", '"0s"'),
        ),
        *(("reboot", '"yes"'), ("reboot", "true"), ("batch", "0"), ("apart", '"rack"'), ("settle", '"2h"')),
    ],
)
def test_wrong_entry_is_refused_by_its_key_with_advice(key, value):
    with pytest.raises(LocalError, match=f"^patch night: .*`{key}`.*; "):
        entry(**{key: value})


def test_preview_has_the_hosts_the_local_time_and_the_reboot():
    assert preview(entry(), [B, A, record("desk", workstation=True)], START - HOUR).text == (
        "patch night: all upgrades on a, b; next on Sun 2027-03-28 03:00 CEST (Europe/Berlin), for 3h; "
        "each reboots if it needs to; then on Mon 2027-03-29 02:30 CEST and Tue 2027-03-30 02:30 CEST"
    )


def test_window_is_open_for_its_length_and_never_later():
    times = (START - 1, START, START + 3 * HOUR - 1, START + 3 * HOUR)
    assert [open_since(entry(), at) for at in times] == [None, START, START, None]


def test_window_leaves_out_and_names_hosts_and_takes_a_machine_once():
    others = [
        record("drained", state=State.DRAINING),
        record("kept", maintenance="maintenance"),
        record("limited", limit=1),
        record("old", level=3),
        record("second", host=A.host),
        record("console", kind="console"),
        record("desk", workstation=True),
    ]
    nodes = [*HERE, KnownHost(record("off"), False), *(KnownHost(each, True) for each in others)]
    window, args = plan_window(entry(on='"node=*,desk"'), START, nodes)
    assert names(args) == ["a", "b", "c"] and args.until_ms == START + 3 * HOUR
    assert window.left_out == {
        "drained": "drained",
        "kept": "in maintenance",
        "limited": "max_role operate",
        "off": "away",
        "old": "older version",
    }


def test_hosts_that_the_last_window_missed_go_first_and_racks_stay_apart():
    assert names(plan_window(entry(), START, HERE, [id_text(C.id)])[1]) == ["c", "a", "b"]
    assert names(plan_window(entry(batch=3, apart='"tag.rack"'), START, HERE)[1]) == ["ac", "b"]


def test_only_the_larger_part_of_a_mesh_begins_a_window():
    assert sees_majority([*HERE[:2], KnownHost(A, False)])
    assert not sees_majority([HERE[0], KnownHost(A, False)])
    assert sees_majority([HERE[0], KnownHost(A, False, has_left=True)])


def test_host_refuses_a_window_that_the_spec_does_not_want():
    window, args = plan_window(entry(), START, HERE)
    records = {id_text(each.id): each for each in (A, B, C)}

    def why(entries=None, window=window, now_ms=START, **changed):
        job = msgspec.structs.replace(args, **changed)
        return why_not_wanted([entry()] if entries is None else entries, window, job, A, records, now_ms)

    assert why() is None
    assert "no [[patch]] night" in why([])
    assert "does not select" in why([entry(on='"node=b"')])
    assert "not the time" in why(now_ms=START - HOUR)
    assert "not the time" in why(window=msgspec.structs.replace(window, start_ms=START - 60_000))
    for changed in (
        {"argv": ["id"]},
        {"reboot": "always"},
        {"until_ms": START + 9 * HOUR},
        {"batches": [args.hosts]},
    ):
        assert "not what" in why(**changed)


def run_window(now_ms, *steps):
    """Returns the hosts that may begin, and the row. Each step is the node that writes it, its host, and its fields."""
    window, args = plan_window(entry(), START, HERE)
    job, known = Job(args, "ann", START, b"", window=window), KnownJobs()
    for number, (writer, host, fields) in enumerate(steps):
        body = {"job": JOB, "host": id_text(host.id), "began_ms": START, "at_ms": START + number, **fields}
        known.apply(Position(START, number, writer.id, number), body)
    progress = known.progress(JOB)
    (row,) = job_rows({JOB: (job, progress)}, MeshView("lab", NAMES, (), NAMES.get, now_ms))
    return [NAMES[host] for host in next_hosts(job, progress, now_ms)], JobRow(row, 0.0)


UPGRADED = (A, A, {"stage": "done", "status": 0, "upgraded": 1, "packages": "web 1 → 2", "rebooted": True})
AWAY = (A, B, {"stage": "failed", "result": "unreachable", "away": True})


def test_window_goes_on_without_a_host_that_is_away_at_its_turn_unless_that_has_begun():
    assert run_window(START, UPGRADED, AWAY)[0] == ["c"]
    assert run_window(START, UPGRADED, (B, B, {"stage": "drain"}), AWAY)[1].state == "failed"


def test_closed_window_begins_no_host_and_its_report_names_those_left_out():
    hosts, row = run_window(START + 3 * HOUR, UPGRADED, AWAY)
    report = row.troubles[0]
    assert hosts == [] and report.is_event and report.details == ("a, rebooted: web 1 → 2",)
    assert report.text == "night: 1 host patched, 1 rebooted; left out: b (away), c (the window had closed)"


def test_report_does_not_ring_as_a_failure():
    report = run_window(START + 3 * HOUR, UPGRADED)[1].troubles[0]
    alert = Alert(id="a", name="patch report", row=JOB, began_ms=START, **described_by(report))
    assert make_notification(alert, FIRING, "lab", START).type == "info"


def test_window_that_changed_nothing_has_no_report():
    _, row = run_window(START, *((host, host, {"stage": "done", "status": 0}) for host in (A, B, C)))
    assert row.state == "done" and not row.is_report


def test_failure_behind_an_upgraded_host_names_its_packages():
    _, row = run_window(START, UPGRADED, (B, B, {"stage": "failed", "reason": "a is worse"}))
    assert row.reason == "b: a is worse; the upgrade of a: web 1 → 2"


def test_failed_patch_by_hand_holds_windows_while_its_host_is_out_of_service():
    window, args = plan_window(entry(), START, HERE)
    by_hand, failed = Job(args, "ann", START, b""), Progress(failed={id_text(A.id): "web not running"})
    drained = [KnownHost(record("a", state=State.DRAINING), True), *HERE[:2]]
    assert holds_windows(by_hand, failed, drained)
    assert holds_windows(by_hand, failed, [KnownHost(A, False), *HERE[:2]])
    assert not holds_windows(by_hand, failed, [KnownHost(A, True), KnownHost(B, False)])
    assert holds_windows(Job(args, "ann", START, b"", window=window), failed, HERE)
    command = msgspec.structs.replace(args, patch=None, argv=["true"])
    assert not holds_windows(Job(command, "ann", START, b""), failed, drained)
    upgraded = HostStep(job="j", host=id_text(B.id), stage="done", packages="web 1 → 2", began_ms=0, at_ms=0)
    assert holds_windows(by_hand, Progress({upgraded.host: upgraded}, failed.failed), HERE)


def test_packages_of_the_service_that_fails_are_named_first():
    packages = [*(f"lib{number} 1 → 2" for number in range(90)), "nginx-common 1 → 2"]
    assert (
        packages_text(packages, "nginx.service not running", 50)
        == "nginx-common 1 → 2, lib0 1 → 2 and 89 more"
    )
