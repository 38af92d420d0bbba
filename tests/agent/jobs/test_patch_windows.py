"""Tests when the hosts start a patch window, hold it back, or record it as missed."""

from types import SimpleNamespace as Fake

import pytest

from agent.patches.package_state import Plan
from agent.protocol.lists.jobs import JOBS
from agent.protocol.ops.job_args import Window
from discovery.errors import Refused
from discovery.lifecycle import Evidence, State
from discovery.versions import LEVEL
from tests.agent.jobs.fake_host import exited
from tests.agent.jobs.fake_mesh import PATCH, RUN, START_MS
from tests.agent.jobs.test_window_plan import entry

OPENS_S = 60
CLOSES_S = 180
OPENS_AGAIN_S = 300
MISSED_S = CLOSES_S + 45


def apply_spec(mesh, *, confirm=None, signer=b"key", names=("night",), **keys):
    keys = {"schedule": '"1,5 8 * * *"', "timezone": '"UTC"', "window": '"2m"'} | keys
    mesh.chains.spec.patch = [entry(name=f'"{name}"', **keys) for name in names]
    mesh.chains.spec_record = Fake(op_id="spec", by="ops", at_ms=mesh.now_ms, signer=signer, confirm=confirm)
    for host in mesh.running:
        with host.as_current():
            mesh.loop.call_soon(host.manager.apply_spec, mesh.chains.spec)


def run_until(mesh, second):
    mesh.run(second - mesh.elapsed_s)


def wait_reasons(host):
    return [fields["reason"] for kind, fields in host.events if kind == "job.waits"]


def test_window_starts_on_time_and_once(mesh):
    mesh.run(7)
    apply_spec(mesh, security="true", reboot='"always"', settle='"5s"')
    run_until(mesh, OPENS_AGAIN_S - 1)
    assert mesh.window_writers == ["a"]
    assert [mesh.order_of(step) for step in ("drain", "upgrade", "reboot", "resume")] == ["abc"] * 4
    assert [mesh.row[key] for key in ("state", "window", "command")] == ["done", "night", "patch --security"]
    assert mesh.row["started_at_ms"] == START_MS + OPENS_S * 1000
    assert mesh.hosts[0].asked["services"] == (5000,)


def run_other_version(host, **fields):
    """Gives a host another version, whose scheduler isn't under test."""
    host.set_record(level=LEVEL - 1, **fields)
    host.errors["window"] = Refused("full", "disk full")


@pytest.mark.parametrize(("other", "writer"), [(0, "b"), (2, "a")])
def test_window_in_a_mixed_mesh_is_reported_once(mesh, other, writer):
    run_other_version(mesh.hosts[other])
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 5)
    (report,) = JOBS.problems(mesh.row)
    assert report.is_event
    assert report.text.startswith(f"night: missed: {mesh.hosts[other].name} runs another version")
    run_until(mesh, MISSED_S)
    assert (mesh.window_writers, mesh.order_of("prepare")) == ([writer], "")


def test_window_after_the_upgrade_runs_again(mesh):
    run_other_version(mesh.hosts[2])
    apply_spec(mesh)
    run_until(mesh, MISSED_S)
    mesh.hosts[2].set_record(level=LEVEL)
    run_until(mesh, OPENS_AGAIN_S + 100)
    assert mesh.order_of("upgrade") == "abc"


def test_waiting_window_is_reported_when_an_upgrade_begins(mesh, host):
    host.durations["work"] = OPENS_S + 60
    mesh.play(RUN, seconds=5)
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 5)
    run_other_version(mesh.hosts[2])
    mesh.run(5)
    assert mesh.row["reason"].startswith("missed: c runs another version")


@pytest.mark.parametrize(
    "fields", [{"workstation": True}, {"kind": "console"}, {}], ids=["workstation", "console", "dead"]
)
def test_node_of_another_version_that_is_no_live_host_blocks_no_window(mesh, fields):
    run_other_version(mesh.hosts[2], **fields)
    if not fields:
        mesh.complete(mesh.hosts[2].stop())
    apply_spec(mesh)
    run_until(mesh, CLOSES_S)
    assert mesh.order_of("upgrade") == "ab"


def test_running_window_finishes_although_an_upgrade_begins(mesh, host):
    host.durations["upgrade"] = 30
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 10)
    run_other_version(host)
    run_until(mesh, MISSED_S)
    assert (mesh.order_of("upgrade"), mesh.row["state"], len(mesh.jobs)) == ("abc", "done", 1)


def test_window_that_opened_before_its_entry_is_neither_run_nor_missed(mesh):
    run_until(mesh, OPENS_S + 1)
    apply_spec(mesh)
    run_until(mesh, OPENS_AGAIN_S - 1)
    assert mesh.jobs == {}


def test_removed_entry_starts_no_window_until_it_is_back(mesh):
    apply_spec(mesh)
    mesh.run(10)
    apply_spec(mesh, names=())
    run_until(mesh, MISSED_S)
    assert mesh.jobs == {}
    apply_spec(mesh)
    run_until(mesh, OPENS_AGAIN_S + 1)
    assert mesh.window_writers == ["a"]


def test_new_spec_starts_no_second_scheduler(mesh, host):
    host.errors["window"] = Refused("full", "disk full")
    apply_spec(mesh)
    mesh.run(10)
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 14)
    assert wait_reasons(host) == ["patch night: disk full"]


def test_simultaneous_windows_run_one_after_the_other(mesh):
    apply_spec(mesh, names=("first", "second"))
    run_until(mesh, OPENS_S + 10)
    assert len(mesh.jobs) == 1
    run_until(mesh, CLOSES_S)
    assert mesh.order_of("upgrade") == "abcabc"


def test_next_host_starts_the_window_if_the_first_cannot_write(mesh, host):
    host.errors["window"] = Refused("full", "disk full")
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 14)
    assert (mesh.window_writers, wait_reasons(host)) == ([], ["patch night: disk full"])
    mesh.run(3)
    assert mesh.window_writers == ["b"]


@pytest.mark.parametrize("record", [{"limit": 1}, {"kind": "console"}, {"state": State.JOINING}])
def test_unfit_node_neither_starts_nor_delays_the_window(mesh, host, record):
    host.set_record(**record)
    host.life.joined = "state" not in record
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 1)
    assert mesh.window_writers == ["b"]


def test_window_waits_for_a_running_job_also_across_a_new_spec(mesh, host):
    host.durations["work"] = OPENS_S + 30
    job = mesh.play(RUN, seconds=5)
    mesh.change(wanted="cancelled")
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 20)
    assert [wait_reasons(each) for each in mesh.hosts] == [[f"patch night: job {job} is running"], [], []]
    apply_spec(mesh)
    run_until(mesh, CLOSES_S)
    assert mesh.order_of("upgrade") == "abc"


@pytest.mark.parametrize(("wanted", "writers"), [("running", []), ("paused", ["a"])])
@pytest.mark.parametrize("others", [[], ["e" * 16, "f" * 16]], ids=["between hosts", "no majority"])
def test_idle_job_holds_the_window_unless_an_operator_paused_it(mesh, host, wanted, writers, others):
    mesh.hosts[1].errors["call"] = Refused("busy", "later")
    apply_spec(mesh)
    run_until(mesh, OPENS_S - 5)
    mesh.start(RUN, "b", others=[host.id, *others])
    mesh.change(wanted=wanted)
    mesh.run(10)
    assert mesh.window_writers == writers


def test_failed_window_stops_and_holds_the_next_until_it_is_cancelled(mesh, host):
    host.endings["upgrade"] = exited(1)
    apply_spec(mesh)
    run_until(mesh, OPENS_AGAIN_S + 20)
    assert mesh.order_of("prepare") == "a"
    assert wait_reasons(host) == [f"patch night: job {mesh.row['id']} has failed; resume or cancel it"]
    mesh.change(wanted="cancelled")
    mesh.run(60)
    assert (mesh.order_of("upgrade"), mesh.row["left_out"]) == ("abc", {"a": "drained"})


@pytest.mark.parametrize(("args", "writers"), [(RUN, ["a"]), (PATCH, [])])
def test_failed_patch_holds_the_window_but_a_failed_command_does_not(mesh, host, args, writers):
    host.endings = {"work": exited(1), "upgrade": exited(1)}
    mesh.start(args, drain=True)
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 5)
    assert mesh.window_writers == writers


def test_hosts_that_a_window_did_not_reach_go_first_in_the_next(mesh, host):
    host.durations["upgrade"] = 130
    apply_spec(mesh)
    run_until(mesh, OPENS_AGAIN_S - 1)
    assert mesh.row["left_out"] == dict.fromkeys("bc", "the window had closed")
    mesh.run(60)
    assert mesh.order_of("upgrade") == "abca"


@pytest.mark.parametrize(("evidence", "upgraded"), [(Evidence.LEFT, "c"), (Evidence.SILENT, "")])
def test_window_needs_a_majority_of_the_hosts_that_have_not_left(mesh, evidence, upgraded):
    for host in mesh.hosts[:2]:
        mesh.complete(host.stop())
        host.member.evidence = evidence
    apply_spec(mesh)
    run_until(mesh, MISSED_S)
    assert (mesh.order_of("upgrade"), len(mesh.jobs)) == (upgraded, len(upgraded))
    mesh.complete(mesh.hosts[1].start())
    mesh.hosts[1].errors["window"] = Refused("full", "disk full")
    mesh.run(30)
    assert upgraded or mesh.row["reason"] == "missed: at most half of the hosts are reachable"


@pytest.mark.parametrize(("is_one_away", "delay_s"), [(True, 30), (False, 0)])
def test_new_agent_waits_for_hosts_that_boot_with_it(mesh, is_one_away, delay_s):
    for host in mesh.hosts:
        host.context.start_ms = START_MS + OPENS_S * 1000
    if is_one_away:
        mesh.complete(mesh.hosts[0].stop())
    apply_spec(mesh)
    run_until(mesh, CLOSES_S)
    assert mesh.row["started_at_ms"] == START_MS + (OPENS_S + delay_s) * 1000


# --- missed windows


def test_window_without_an_available_host_is_missed_once(mesh, host):
    host.set_record(state=State.DRAINING)
    apply_spec(mesh, on='"node=a"')
    run_until(mesh, CLOSES_S + 9)
    assert mesh.jobs == {}
    mesh.run(5)
    assert mesh.row["reason"] == "missed: none of its hosts can be patched now"
    mesh.run(60)
    assert (mesh.window_writers, mesh.log, mesh.row["left_out"]) == (["a"], [], {"a": "drained"})


def test_unconfirmed_spec_starts_no_window(mesh):
    apply_spec(mesh, confirm="pending")
    run_until(mesh, CLOSES_S + 1)
    assert mesh.jobs == {}
    mesh.chains.spec_record.confirm = None
    run_until(mesh, MISSED_S)
    assert mesh.row["reason"] == "missed: the spec is waiting for `qd confirm`"


def test_window_during_an_outage_is_missed(mesh):
    for host in mesh.hosts:
        mesh.complete(host.stop())
    apply_spec(mesh)
    run_until(mesh, CLOSES_S + 1)
    for host in reversed(mesh.hosts):
        mesh.complete(host.start())
    run_until(mesh, MISSED_S)
    assert mesh.row["reason"] == "missed: no agent that could start it was running"
    assert mesh.window_writers == ["a"]


# --- a host's turn


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("drain", "drained or in maintenance"),
        ("maintenance", "drained or in maintenance"),
        ("stop", "away"),
        ("unsupported", "no known package manager"),
        ("no_source", None),
    ],
)
def test_window_continues_past_a_host_that_cannot_be_patched(mesh, change, reason):
    b = mesh.hosts[1]
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 1)
    if change == "drain":
        b.life.drain = Fake(op_id="by hand")
    elif change == "maintenance":
        b.life.maintenance.state = "in_maintenance"
    elif change == "stop":
        mesh.complete(b.stop())
    else:
        b.plan = Plan(error="cause", cause=change)
        b.endings["prepare"] = exited(1)
    run_until(mesh, CLOSES_S)
    assert (mesh.order_of("drain"), mesh.row["state"], mesh.row["left_out"].get("b")) == (
        "ac",
        "done",
        reason,
    )
    assert (mesh.row["done"], b.result["status"]) == ((2, None) if reason else (3, 0))
    assert reason or b.result["reason"] == "not upgraded; cause"


@pytest.mark.parametrize(("status", "cause"), [(1, None), (137, "no_source")])
def test_other_download_errors_stop_the_window_and_a_retry_skips_nothing(mesh, host, status, cause):
    host.plan = Plan(error="broken", cause=cause)
    host.endings["prepare"] = exited(status)
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 10)
    host.plan = Plan(error="broken", cause="no_source")
    host.endings["prepare"] = exited(1)
    mesh.change(retries={host.id: 1})
    mesh.run(10)
    mesh.complete(host.stop())
    mesh.change(retries={host.id: 2})
    mesh.run(70)
    assert (mesh.order_of("prepare"), mesh.row["reason"]) == ("aa", "a: not reachable")


@pytest.mark.parametrize("change", [{"names": ()}, {"reboot": '"never"'}, {"schedule": '"9 9 * * *"'}])
def test_host_refuses_a_window_that_the_spec_no_longer_wants(mesh, change):
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 1)
    apply_spec(mesh, **change)
    mesh.run(20)
    assert (mesh.order_of("prepare"), mesh.row["state"]) == ("a", "failed")
    mesh.change(retries={mesh.hosts[1].id: 1})
    mesh.run(30)
    assert mesh.row["state"] == ("done" if "schedule" in change else "failed")


@pytest.mark.parametrize("roles", [{}, {b"key": "operate"}])
def test_window_needs_the_key_of_an_admin_and_a_new_signature_releases_the_next(mesh, roles):
    mesh.roles = roles | {b"new": "admin"}
    apply_spec(mesh)
    run_until(mesh, OPENS_AGAIN_S + 5)
    assert (mesh.log, len(mesh.jobs)) == ([], 1)
    assert "an admin must reapply the spec" in mesh.row["reason"]
    apply_spec(mesh, signer=b"new")
    mesh.run(60)
    assert mesh.order_of("upgrade") == "bca"


@pytest.mark.parametrize(("status", "old_role"), [(1, "operate"), (None, "admin")])
def test_new_signature_does_not_release_a_real_failure(mesh, host, status, old_role):
    host.endings["upgrade"] = exited(status)
    apply_spec(mesh)
    run_until(mesh, CLOSES_S)
    mesh.roles = {b"key": old_role, b"new": "admin"}
    apply_spec(mesh, signer=b"new")
    run_until(mesh, OPENS_AGAIN_S + 5)
    assert len(mesh.jobs) == 1


def test_unreached_hosts_still_go_first_after_a_missed_window(mesh, host):
    host.durations["upgrade"] = 130
    apply_spec(mesh, schedule='"1,5,9 8 * * *"')
    run_until(mesh, OPENS_AGAIN_S - 1)
    mesh.chains.spec_record.confirm = "pending"
    mesh.run(125)
    mesh.chains.spec_record.confirm = None
    mesh.run(100)
    assert mesh.row["reason"].startswith("missed: ")
    mesh.run(80)
    assert mesh.order_of("upgrade") == "abca"


def test_oldest_open_window_goes_first_and_a_blocked_one_holds_no_other(mesh, host):
    host.durations["work"] = 125
    mesh.start(RUN)
    apply_spec(mesh)
    mesh.chains.spec.patch = [
        entry(name=f'"{name}"', schedule=f'"{minute} 8 * * *"', timezone='"UTC"', on=f'"node={node}"')
        for name, minute, node in [("late", 2, "a"), ("empty", 1, "x"), ("early", 1, "a")]
    ]
    run_until(mesh, 150)
    assert [job.window.name for job in mesh.jobs.values() if job.window] == ["early", "late"]


def test_window_that_opens_as_the_spec_is_applied_runs(mesh):
    run_until(mesh, OPENS_S)
    apply_spec(mesh)
    mesh.run(1)
    assert mesh.window_writers == ["a"]


def test_failover_delay_begins_again_after_a_wait(mesh, host):
    host.errors["window"] = Refused("full", "disk full")
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 5)
    mesh.play(RUN, seconds=15)
    assert mesh.window_writers == []
    mesh.run(10)
    assert mesh.window_writers == ["b"]


def test_missed_window_keeps_its_reason_while_the_next_waits(mesh):
    apply_spec(mesh, on='"node=x"', schedule='"* 8 * * *"', window='"1m"')
    run_until(mesh, 200)
    assert [job.missed for job in mesh.jobs.values()] == ["none of its hosts can be patched now"] * 3


@pytest.mark.slow
def test_only_the_latest_job_of_the_same_entry_changes_the_order(mesh, host):
    apply_spec(mesh, names=("night", "other"), schedule='"1,3,5 8 * * *"', window='"1m"')
    run_until(mesh, OPENS_S + 1)
    mesh.change(wanted="cancelled")
    run_until(mesh, OPENS_AGAIN_S + 1)
    first_hosts = [host.manager.name_of(job.args.hosts[0]) for job in mesh.jobs.values()]
    assert first_hosts == ["a", "a", "b", "a", "a"]


def test_host_without_the_spec_begins_once_the_spec_arrives(mesh):
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 1)
    mesh.chains.spec_record = None
    mesh.run(20)
    assert mesh.order_of("upgrade") == "a"
    apply_spec(mesh)
    mesh.run(30)
    assert mesh.order_of("upgrade") == "abc"


def test_failed_manual_patch_of_a_revoked_key_still_holds_the_window(mesh, host):
    host.endings["upgrade"] = exited(None)
    mesh.play(PATCH, seconds=10)
    mesh.roles = {b"new": "admin"}
    apply_spec(mesh, signer=b"new")
    run_until(mesh, OPENS_S + 5)
    assert mesh.window_writers == []


def test_left_out_host_is_not_checked_against_its_failed_patch(mesh, host):
    host.endings["upgrade"] = exited(1)
    mesh.play(PATCH, drain=False, seconds=10)
    mesh.change(wanted="cancelled")
    host.life.maintenance.state = "in_maintenance"
    host.log.clear()
    apply_spec(mesh, on='"node=a"')
    run_until(mesh, OPENS_S + 5)
    assert (host.log, host.result["reason"]) == ([], "left out: drained or in maintenance")


def test_changed_schedule_takes_effect_at_once(mesh):
    run_until(mesh, 7)
    apply_spec(mesh, schedule='"0 10 * * *"')
    run_until(mesh, OPENS_S - 1)
    apply_spec(mesh)
    mesh.run(2)
    assert mesh.window_writers == ["a"]


def test_missed_window_is_recorded_only_a_while_after_the_quorum_is_back(mesh, host):
    for each in mesh.hosts:
        mesh.complete(each.stop())
    apply_spec(mesh)
    run_until(mesh, CLOSES_S + 1)
    other = mesh.hosts[1]
    mesh.complete(host.start())
    mesh.complete(other.start())
    mesh.run(5)
    mesh.complete(other.stop())
    mesh.run(10)

    mesh.complete(other.start())
    mesh.run(9)
    assert mesh.jobs == {}
    mesh.run(5)
    assert mesh.row["missed"]


def test_hosts_that_an_older_window_or_another_entry_did_not_reach_do_not_go_first(mesh):
    for name, unreached in [("night", "a"), ("night", "c"), ("other", "b")]:
        mesh.start(PATCH, unreached)
        mesh.change(wanted="cancelled", window=Window(name, 0))
    apply_spec(mesh)
    run_until(mesh, OPENS_S + 1)
    assert [row["node"] for row in mesh.row["hosts"]] == ["c", "a", "b"]


def test_read_only_host_starts_a_window_that_leaves_it_out(mesh, host):
    host.set_record(restriction="read_only")
    host.context.settings.restriction = "read_only"
    apply_spec(mesh)
    run_until(mesh, MISSED_S)
    assert (mesh.window_writers, mesh.order_of("upgrade")) == (["a"], "bc")
    assert (mesh.row["state"], mesh.row["left_out"]) == ("done", {"a": "read-only"})


def test_window_of_only_read_only_hosts_is_missed(mesh, host):
    host.set_record(restriction="read_only")
    apply_spec(mesh, on='"node=a"')
    run_until(mesh, OPENS_AGAIN_S - 1)
    assert [job.missed for job in mesh.jobs.values()] == ["none of its hosts can be patched now"]
    assert mesh.row["left_out"] == {"a": "read-only"}
