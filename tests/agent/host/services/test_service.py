"""Services of a host: names, states, protected units, and the service of a process."""

import pytest

from agent.host.services.process_table import Process, ProcessScan, cpu_shares, process_tree
from agent.host.services.service import (
    Service,
    check_not_protected,
    find_service,
    parse_cgroup,
    short_list,
    sort_services,
    unit_reason,
    unit_state,
)
from agent.host.services.systemd.journalctl import JournalLine, failure_line, parse_entries
from agent.spec.unit_names import find_protected_name
from discovery.errors import Refused

UNITS = {"nginx.service", "box.service", "postgresql@15-main.service"}
BOXES = {"box", "pihole"}


@pytest.mark.parametrize(
    ("text", "kind", "name"),
    [
        ("nginx", "unit", "nginx.service"),
        ("nginx.service", "unit", "nginx.service"),
        ("unit:nginx", "unit", "nginx.service"),
        ("postgresql@15-main", "unit", "postgresql@15-main.service"),
        ("pihole", "container", "pihole"),
        ("container:box", "container", "box"),
        ("unit:box", "unit", "box.service"),
        ("box.service", "unit", "box.service"),
    ],
)
def test_name_finds_unit_with_or_without_suffix_or_container(text: str, kind: str, name: str) -> None:
    assert find_service(text, UNITS, BOXES, "n1").key == f"{kind}:{name}"


@pytest.mark.parametrize(
    ("text", "code"),
    [("box", "ambiguous"), ("nosuch", "unknown"), ("unit:pihole", "unknown"), ("daemon:nginx", "unknown")],
)
def test_ambiguous_or_unknown_name_is_refused(text: str, code: str) -> None:
    with pytest.raises(Refused) as why:
        find_service(text, UNITS, BOXES, "n1")
    assert why.value.code == code


@pytest.mark.parametrize(
    "names",
    [
        ["getty@tty1.service"],
        ["serial-getty@ttyS0.service"],
        ["autovt@tty2.service", "getty@tty2.service"],
        ["harmless.service", "systemd-poweroff.service"],
        ["harmless.service", "/lib/systemd/system/debug-shell.service"],
        ["rescue.service"],
        ["emergency.service"],
        ["systemd-kexec.service"],
        ["systemd-halt.service"],
    ],
)
def test_protected_unit_is_refused_under_each_of_its_names(names: list[str]) -> None:
    with pytest.raises(Refused, match="shuts down the host or opens a shell"):
        check_not_protected(names, None, "n1")


def test_own_unit_is_refused_and_other_units_are_allowed() -> None:
    with pytest.raises(Refused, match="own unit"):
        check_not_protected(["alias.service", "quarterdeck.service"], "quarterdeck.service", "n1")
    check_not_protected(["nginx.service"], "quarterdeck.service", "n1")
    assert find_protected_name(["getty-static.service", "gettyx.service", "nginx.service"]) is None


@pytest.mark.parametrize(
    ("active", "sub", "state"),
    [
        ("active", "running", "running"),
        ("active", "exited", "running"),
        ("reloading", "reload", "running"),
        ("failed", "failed", "failed"),
        ("inactive", "dead", "stopped"),
        ("activating", "start-pre", "starting"),
        ("activating", "auto-restart", "restarting"),
        ("activating", "auto-restart-queued", "restarting"),
        ("deactivating", "stop-sigterm", "stopping"),
        ("news of a later systemd", "", "stopped"),
    ],
)
def test_unit_state_follows_from_active_and_sub_state(active: str, sub: str, state: str) -> None:
    assert unit_state(active, sub) == state


@pytest.mark.parametrize(
    ("result", "status", "code", "printed"),
    [
        ("success", 0, 1, None),
        ("exit-code", 3, 1, "exit status 3"),
        ("exit-code", 11, 2, "killed by SIGSEGV"),  # ExecStop= failed after the crash
        ("signal", 9, 2, "killed by SIGKILL"),
        ("oom-kill", 9, 2, "killed: out of memory"),
        ("start-limit-hit", 1, 1, "exit status 1; failed too often in a row and is no longer restarted"),
        ("some-new-word", 1, 1, "some new word"),
    ],
)
def test_unit_reason_follows_from_result_and_exit_status(
    result: str, status: int, code: int, printed: str | None
) -> None:
    assert unit_reason(result, status, code) == printed


def test_short_list_shows_daemons_failures_and_adopted_services_worst_first() -> None:
    rows = [
        Service(name="cron.service", kind="unit", state="running"),
        Service(name="nginx.service", kind="unit", state="running", wanted_as="web"),
        Service(name="box", kind="container", state="failed", bad=True),
        Service(name="done", kind="container", state="stopped"),
        Service(name="db", kind="daemon", state="stopped"),
        Service(name="pg.service", kind="unit", state="restarting"),
    ]
    assert [row.name for row in sort_services(short_list(rows))] == [
        "box",
        "pg.service",
        "nginx.service",
        "db",
    ]


ID = "0123456789abcdef" * 4


@pytest.mark.parametrize(
    ("text", "unit", "container"),
    [
        ("0::/system.slice/nginx.service\n", "nginx.service", None),
        (
            "0::/system.slice/system-postgresql.slice/postgresql@15-main.service\n",
            "postgresql@15-main.service",
            None,
        ),
        (
            "0::/user.slice/user-1000.slice/user@1000.service/app.slice/box.service/x\n",
            "user@1000.service/box.service",
            None,
        ),
        ("1:name=systemd:/system.slice/ssh.service\n0::/\n", "ssh.service", None),
        (f"0::/system.slice/docker-{ID}.scope\n", None, ID),
        (f"4:memory:/docker/{ID}\n1:name=systemd:/docker/{ID}\n", None, ID),
        (f"0::/libpod_parent/libpod-{ID}\n", None, ID),
        (f"0::/machine.slice/libpod-conmon-{ID}.scope\n", None, None),
        ("0::/init.scope\n", None, None),
    ],
)
def test_cgroup_gives_unit_and_container_of_process(
    text: str, unit: str | None, container: str | None
) -> None:
    assert parse_cgroup(text) == (unit, container)


def process(pid: int, parent: int = 1, session: int = 0, used_s: float = 0.0, start: int = 1) -> Process:
    return Process(pid, parent, session, start, used_s, 100, 50, 0, None, None)


def test_cpu_share_covers_time_between_samples_or_since_process_start() -> None:
    before = {1: process(1, used_s=10.0), 2: process(2, used_s=99.0, start=5)}
    now = {1: process(1, used_s=11.0), 2: process(2, used_s=0.5, start=9), 3: process(3, used_s=0.2)}
    assert cpu_shares(before, now, 1.0, 2) == pytest.approx({1: 0.5, 2: 0.25, 3: 0.1})


def test_process_tree_has_session_and_descendants_and_counts_shared_memory_once() -> None:
    found = {
        p.pid: p for p in (process(10, session=10), process(11, 10, 10), process(12, 11, 12), process(13))
    }
    members = process_tree(found, 10)
    assert sorted(p.pid for p in members) == [10, 11, 12]
    assert ProcessScan(0.0, found, {10: 0.1, 12: 0.2}).usage_of(members) == (pytest.approx(0.3), 350)


def test_journal_message_with_several_lines_or_bytes_is_split_into_lines() -> None:
    message = {"__CURSOR": "s=1;i=2", "__REALTIME_TIMESTAMP": "1700000000123456", "MESSAGE": "one\ntwo"}
    two_lines, nothing, (line,) = parse_entries(
        [message, {}, {"MESSAGE": "hi\x1b", "SYSLOG_IDENTIFIER": "x"}]
    )
    assert two_lines == [
        JournalLine(1700000000123, "one", None, "s=1;i=2#0"),
        JournalLine(1700000000123, "two", None, "s=1;i=2#1"),
    ]
    assert (line.at_ms, line.line, line.by) == (None, "hi\\x1b", "x")
    assert nothing == []


def test_failure_line_is_first_error_since_last_start() -> None:
    def line(by: str, text: str) -> JournalLine:
        return JournalLine(None, text, by, 0)

    before = [line("nginx", "[emerg] an older error"), line("systemd", "Starting nginx.service - web…")]
    now = [line("nginx", "reading"), line("nginx", "[emerg] unknown directive"), line("nginx", "test failed")]
    end = [line("systemd", "nginx.service: Failed with result 'exit-code'.")]
    assert failure_line([*before, *now, *end]) == "[emerg] unknown directive"
    assert failure_line([*before, now[0], now[2]]) == "test failed" and failure_line([]) == ""
    limit = [
        "web.service: Scheduled restart job",
        "Stopped web.service.",
        "Start request repeated too quickly.",
    ]
    assert (
        failure_line([*now, *end, *(line("systemd", text) for text in limit)]) == "[emerg] unknown directive"
    )
    assert failure_line([*now, line("systemd", "Stopped web.service.")]) == ""
    overtaken = [line("systemd", "Stopped nginx.service."), now[1], before[1], now[2], *end]
    assert failure_line(overtaken) == "[emerg] unknown directive"
    early = [line("(web)", "web.service: Failed at step EXEC"), line("systemd", "Started web.service.")]
    assert failure_line([*now, *early, *end]) == "web.service: Failed at step EXEC"
    assert failure_line([before[1], early[0], *end, before[1], now[0]]) == "reading"


@pytest.mark.parametrize("earlier_message", [None, "Deactivated successfully.", "Scheduled restart job"])
def test_failure_line_may_be_logged_just_before_the_start(earlier_message: str | None) -> None:
    """On a busy host, the journal sometimes gets a program's first line before systemd's "Started"."""

    def line(at_ms: int, by: str, text: str) -> JournalLine:
        return JournalLine(at_ms, text, by, 0)

    earlier = [line(1_000, "sh", "error: no such file")]  # such as before a power failure
    if earlier_message is not None:
        earlier += [line(8_900, "sh", "error: no such file"), line(8_901, "systemd", earlier_message)]
    run = [
        line(8_999, "sh", "error: the till is jammed"),
        line(9_000, "systemd", "Started shop.service."),
        line(9_900, "systemd", "shop.service: Failed with result 'exit-code'."),
    ]
    assert failure_line([*earlier, *run]) == "error: the till is jammed"
