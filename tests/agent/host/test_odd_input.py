"""Each reader of the host gets odd bytes and odd times. What it returns can be stored and sent."""

import contextlib
import grp
import gzip
import json
import os
import pwd
import re
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from agent.host.changes.change import Change, record_bodies
from agent.host.changes.folder_tree import owner_name
from agent.host.changes.host_parts import disks
from agent.host.changes.host_watch import FULL_SCAN, HostWatch, ScanScope, read_new
from agent.host.changes.package_lists import apk_packages, compare_packages, rpm_packages
from agent.host.changes.package_logs import dpkg_changes, pacman_changes
from agent.host.control_groups import memory_limits
from agent.host.disks.folder_sizes import read_sizes
from agent.host.disks.walk_request import SizesRequest
from agent.host.kernel_log import parse_record
from agent.host.services.containers.container_logs import parse_log_line
from agent.host.services.containers.container_state import container_state, end_event, parse_time_ms
from agent.host.services.process_table import command_of, read_process, user_of
from agent.host.services.systemd.journal_export import ExportParser
from agent.host.services.systemd.journalctl import JournalLine, parse_entries
from agent.host.timers.crontabs import read_crontabs
from agent.host.timers.timer_list import CronRequest
from agent.programs.supervisor import notify_socket
from agent.programs.supervisor.daemon_log import decode_line
from agent.programs.supervisor.exec_errors import exec_error
from agent.system.clocks.host_time import LATEST_MS
from agent.system.files.mounts import read_mounts
from agent.system.platform.os_info import host_facts, system_name
from agent.system.processes.process_id import name_of
from agent.system.runtime.event_log import wall_ms
from agent.text.host_json import host_json
from tests.agent.host.services.systemd.exported import exported
from tests.agent.odd_values import assert_sendable, odd_bytes, odd_lines, odd_names, odd_seconds, odd_times

odd_dates = st.sampled_from(["0000-00-00", "0001-01-01", "1969-12-31", "2026-02-30", "9999-12-31"])


def shown_as(name: bytes | str) -> str:
    return os.fsencode(name).decode(errors="backslashreplace")


@contextlib.contextmanager
def new_folder() -> Iterator[Path]:
    """Yields an empty folder, if possible on tmpfs: ext4 has no times before 1901 or after 2446."""
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None) as folder:
        yield Path(folder).resolve()


@given(odd_names, odd_names, odd_seconds)
@example(b"gr\xfcn", b"caf\xe9.conf", 2**35)
@pytest.mark.slow
def test_file_is_listed_when_it_comes_changes_and_goes(folder: bytes, name: bytes, at_s: int) -> None:
    with new_folder() as top:
        etc, began_ms = top / "etc", wall_ms()
        etc.mkdir()
        file = etc / os.fsdecode(folder) / os.fsdecode(name)

        def look() -> list[tuple[str, bool, bool]]:
            """Looks as a new agent does, which knows only what the last one stored."""
            watch = HostWatch(top / "state", agent="1", started_ms=0, folders=(str(etc),))
            with contextlib.closing(watch):
                found = watch.changes(ScanScope(None, False, False), {})
                watch.save()
            assert_sendable(list(record_bodies(found)))
            assert all(began_ms - 2000 <= change.at_ms <= wall_ms() for change in found)
            return [(c.subject, c.before is not None, c.after is not None) for c in found]

        shown = f"{etc}/{shown_as(folder)}/{shown_as(name)}"
        assert look() == []
        file.parent.mkdir()
        file.touch()
        assert look() == [(shown, False, True)]
        os.utime(file, (at_s, at_s))
        assert look() == [(shown, True, True)]
        assert look() == []
        file.unlink()
        os.utime(file.parent, (at_s, at_s))
        assert look() == [(shown, True, False)]


def test_folders_that_are_shown_alike_are_watched_apart(tmp_path: Path) -> None:
    etc = tmp_path / "etc"
    folders = [etc / "caf\udce9", etc / "caf\\xe9"]
    for folder in folders:
        folder.mkdir(parents=True)
    watch = HostWatch(tmp_path / "state", agent="1", started_ms=2**50, folders=(str(etc),))

    def look(news: ScanScope) -> list[tuple[str, bool]]:
        found = watch.changes(news, {})
        watch.save()
        return [(change.subject, change.after is not None) for change in found if change.kind == "file"]

    with contextlib.closing(watch):
        assert look(FULL_SCAN) == []
        for folder in folders:
            (folder / "a").touch()
            assert look(watch.poll()) == [(f"{etc}/caf\\xe9/a", True)]
        folders[0].rename(tmp_path / "elsewhere")
        assert look(watch.poll()) == [(f"{etc}/caf\\xe9/a", False)]


@given(odd_names, odd_lines)
@pytest.mark.slow
def test_mount_is_listed_whatever_its_name_and_options(name: bytes, options: bytes) -> None:
    field = re.sub(rb"[ \t\n\\]", lambda found: b"\\%03o" % found[0][0], name)
    with new_folder() as top:
        table = top / "mountinfo"
        table.write_bytes(b"36 35 8:1 / /mnt/%b rw shared:1 - ext4 /dev/%b %b\n" % (field, field, options))
        assert [each[:3] for each in read_mounts(table)] == [
            (f"/mnt/{os.fsdecode(name)}", "ext4", f"/dev/{os.fsdecode(name)}")
        ]
        assert disks(table)[f"/mnt/{shown_as(name)}"] == f"/dev/{shown_as(name)}"
        (top / os.fsdecode(name)).mkdir(exist_ok=True)
        assert f"{top}/{shown_as(name)}" in [
            row.path for row in read_sizes(SizesRequest(str(top), 5, 60)).entries
        ]


@given(odd_bytes, odd_dates)
def test_package_logs_give_their_changes_after_any_line(name: bytes, date: str) -> None:
    lines = [
        b"%b 23:59:59 install %b:amd64 <none> %b" % (date.encode(), name, name),
        b"[%bT23:59:59-2359] [ALPM] installed %b (%b)" % (date.encode(), name, name),
        b"2026-01-01 00:00:00 install caf\xe9:amd64 <none> 1\n",
    ]
    with new_folder() as top:
        (top / "log").write_bytes(b"\n".join(lines))
        (top / "log.2.gz").write_bytes(gzip.compress(b"")[:10] + name)
        read = list(read_new(top / "log", None, 0)[0])
    found = [*pacman_changes(read), *dpkg_changes(read)]
    assert found[-1].subject == "caf\\xe9"
    assert_sendable(list(record_bodies(found)))


@given(odd_bytes, odd_times)
def test_package_lists_can_be_stored(name: bytes, at: bytes) -> None:
    rpm = rpm_packages(shown_as(b"%b\t%b\t%b\nlast\t1\t5" % (name, name, at)).split("\n"))
    apk = apk_packages(shown_as(b"P:%b\nV:%b" % (name, name)).split("\n"))
    found: list[Change] = list(compare_packages({}, apk | rpm, 10_000))
    assert rpm["last\t\t1"] == ("1", 5) and all(0 < change.at_ms <= 10_000 for change in found)
    assert_sendable([rpm, apk, found])


def journal_lines(**fields: bytes) -> list[JournalLine]:
    (entry,) = ExportParser().feed(exported(fields))
    assert entry is not None
    return parse_entries([entry])[0]


@given(odd_bytes, odd_times)
def test_lines_of_logs_are_safe_to_send_and_show(text: bytes, at: bytes) -> None:
    journal = journal_lines(MESSAGE=text, SYSLOG_IDENTIFIER=text, __CURSOR=text, __REALTIME_TIMESTAMP=at)
    assert journal[0].by == shown_as(text)
    assert all(line.at_ms is None or 0 <= line.at_ms <= LATEST_MS for line in journal)
    of_container = parse_log_line(at + b" " + text)
    lines = [*(line.line for line in journal), of_container["line"], decode_line(None, text).line]
    assert_sendable([journal, of_container, lines, parse_record(b"3,1,%b,-;%b" % (at, text), 0)])
    assert not any(re.search("[\x00-\x1f\x7f-\x9f]", line) for line in lines)


def test_latin1_in_any_log_is_shown_as_its_byte() -> None:
    kernel = parse_record(b"3,1,0,-;caf\xe9", 0)
    assert kernel is not None
    shown = [kernel.text, decode_line(None, b"caf\xe9").line, parse_log_line(b"caf\xe9")["line"]]
    shown += [journal_lines(MESSAGE=b"caf\xe9")[0].line]
    shown += [notify_socket.parse(b"STATUS=caf\xe9")[0].status]
    assert shown == ["caf\\xe9"] * 5


@given(odd_bytes, odd_times, odd_dates)
def test_answers_of_a_container_engine_can_be_sent(text: bytes, at: bytes, date: str) -> None:
    number = at if re.fullmatch(rb"-?[\w.]{1,40}", at) else b'"%b"' % at
    error = json.dumps(os.fsdecode(text), ensure_ascii=False).encode("utf-8", "surrogateescape")
    answer = host_json(
        b'{"Action": "stop", "timeNano": %b, "Status": "dead", "FinishedAt": "x", "Error": %b}'
        % (number, error)
    )
    event = end_event(answer, 1)
    assert event is not None and 0 < event.at_ms <= LATEST_MS
    assert_sendable([container_state(answer), event, parse_time_ms(f"{date}T23:59:59.{at.decode()}-23:59")])


@pytest.mark.real_time
@settings(max_examples=settings().max_examples // 2)
@given(odd_names, odd_names)
def test_process_is_read_whatever_its_name_and_arguments(name: bytes, word: bytes) -> None:
    with new_folder() as top:
        program = top / os.fsdecode(name)
        program.symlink_to("/bin/sh")
        argv = ["sh", "-c", "echo; read line", os.fsdecode(word)]
        with subprocess.Popen(
            argv, executable=program, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as process:
            assert process.stdout is not None and process.stdout.readline()
            assert read_process(f"/proc/{process.pid}", process.pid) is not None
            assert name_of(process.pid) == shown_as(name[:15]).strip()
            assert command_of(process.pid) == f"sh -c echo; read line {shown_as(word)}"


@given(odd_names)
def test_limit_of_a_control_group_counts_whatever_its_name(name: bytes) -> None:
    name = name.replace(b"\n", b"").replace(b"..", b"")
    with new_folder() as top:
        (top / "own").write_bytes(b"0::/%b\n" % name)
        (top / os.fsdecode(name)).mkdir()
        (top / os.fsdecode(name) / "memory.max").write_text("4096\n")
        assert [limit.maximum for limit in memory_limits(top, top / "own")] == [4096]


@given(odd_names)
def test_missing_interpreter_is_explained_in_text(name: bytes) -> None:
    with new_folder() as top:
        (top / "script").write_bytes(b"#!/caf\xe9/%b\n" % name.replace(b"\r", b""))
        (top / "script").chmod(0o755)
        explanation = exec_error([str(top / "script")], {}, None, FileNotFoundError(2, "No such file"))
    assert "/caf\\xe9/" in explanation
    assert_sendable(explanation)


@given(odd_names)
def test_names_of_host_users_and_groups_are_text(name: bytes) -> None:
    """The system's answers are replaced: a test can't rename its host or add a user."""
    given_name = os.fsdecode(name)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: given_name)
        patch.setattr(pwd, "getpwuid", lambda uid: SimpleNamespace(pw_name=given_name))
        patch.setattr(grp, "getgrgid", lambda gid: SimpleNamespace(gr_name=given_name))
        user, owner = user_of.__wrapped__(1), owner_name.__wrapped__(1, 1)
        facts = host_facts(system_name(), user)
    assert (user, owner) == (shown_as(name), f"{user}:{user}")
    assert_sendable(facts)


@given(odd_bytes)
def test_os_release_is_read_whatever_else_is_in_it(other: bytes) -> None:
    with new_folder() as top:
        (top / "release").write_bytes(b'HOME_URL=%b\nNAME="Caf\xe9 \\"OS\\""\r\nVERSION_ID=\'12\'\n' % other)
        assert system_name([top / "missing", top / "release"]) == 'Caf\\xe9 "OS" 12'


@given(odd_names, odd_bytes)
@pytest.mark.slow
def test_crontab_is_read_whatever_its_name_and_lines(name: bytes, text: bytes) -> None:
    with new_folder() as root, mock.patch("agent.host.timers.crontabs._output_of", return_value=""):
        folder = root / "var/spool/cron"
        folder.mkdir(parents=True)
        (folder / os.fsdecode(name)).write_bytes(b"%s\n* * * %s * job\n@daily job %s" % (text, text, text))
        assert_sendable(msgspec.to_builtins(read_crontabs(CronRequest(str(root)))))
