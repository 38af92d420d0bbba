"""Tests the orders of `qd deploy` and `qd undeploy` on a fake host. Starts and rollbacks are in test_version_trial.py."""

import errno
import fcntl
import os
import shutil
from pathlib import Path

import pytest

from agent.context.node_folder import REFUSED_COPY
from tests.tui.deploy.fake_host import (
    ENABLE,
    NEW,
    OLD,
    RELOAD,
    RESTART,
    STOP,
    FakeHost,
    OrderFailed,
    archive,
    write,
)

SITE = "lib/python3.15/site-packages"
KEY = "config/meshes/lab/mesh.key"
REMOVE_SERVICE = [
    STOP,
    "systemctl kill --kill-who=all --signal=SIGKILL quarterdeck.service",
    RELOAD,
    "systemctl reset-failed quarterdeck.service",
]


@pytest.fixture
def host(tmp_path: Path) -> FakeHost:
    return FakeHost(tmp_path).deploy()


# --- inspection


def test_inspection_of_an_empty_host_changes_nothing(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    assert {key for key, value in host.order("stand").items() if value} == {
        "blank",
        "configured",
        "operators",
    }
    assert host.order("remove") == {"there": False}
    assert host.commands == [] and host.files() == ["usr/bin/python3"]


def test_inspection_reports_the_installation(tmp_path: Path) -> None:
    host = FakeHost(tmp_path).deploy(bind="wg0", metrics="9420")
    assert {key: value for key, value in host.order("stand").items() if value} == {
        "there": True,
        "record": host.record,
        "version": OLD,
        "row": host.record["row"],
        "meshes": ["lab"],
        "bind": "wg0",
        "metrics": "9420",
        "configured": True,
        "libraries": "libs",
        "operators": {"authorized": "", "own_key": "", "genesis": "", "access": ""},
    }
    assert not host.order("stand", ssh_port=2222)["configured"]


def test_host_is_blank_only_without_keys_and_data(host: FakeHost) -> None:
    shutil.rmtree(host.home / "config")
    assert host.order("stand")["blank"]
    write(host.home / "state/lab/web-1/chains.db")
    assert not host.order("stand")["blank"]


def test_damaged_record_is_recovered(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    host.upload_python("own")
    record = host.deploy().record
    write(host.code / "deployed.json", '{"mesh": "lab"}')
    found = host.order("stand")
    python = {"path": str(host.python), "number": "3.15.1", "bundled": True}
    assert found["record"] == record | {"tags": {}, "python": python}
    assert found["damaged"] == "deployed.json"


def test_other_agents_are_listed_without_those_in_containers(host: FakeHost) -> None:
    for name, folder in (("deployed", "home/x/quarterdeck/current/bin"), ("manual", "venv/bin")):
        host.add_process(
            "python3", str(write(host.root / folder / "qd-agent")), "--mesh", "m", "--name", name
        )
    host.add_process("python3", "/container/qd-agent")
    write(host.code / "current/bin/qd-agent")
    found = {(agent["mesh"], agent["node"], agent["deployed"]) for agent in host.order("stand")["others"]}
    assert found == {("m", "deployed", True), ("m", "manual", False)}


@pytest.mark.parametrize("order", ["stand", "put", "join", "run", "self_test", "remove"])
def test_order_gives_up_while_another_deploy_holds_the_lock(host: FakeHost, order: str) -> None:
    with (host.code / ".lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        with pytest.raises(OrderFailed, match=r"^another deploy of this host is running"):
            host.order(order)
    assert host.steps == ["waiting for another deploy of this host"]
    assert host.commands == [] and 120 <= host.now_s < 125


def test_order_continues_when_the_other_deploy_ends(host: FakeHost) -> None:
    with (host.code / ".lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        host.on_sleep = lock.close
        host.put(NEW)
    assert host.versions == [OLD, NEW]


# --- copy


def test_copy_is_synced_and_readable_and_leaves_the_agent_alone(host: FakeHost) -> None:
    host.code.chmod(0o700)
    write(host.code / f"versions/.{NEW}/{SITE}/leftover")
    host.put(NEW)
    assert host.versions == [OLD, NEW] and host.current == OLD and host.commands == []
    assert "sync" in host.process_calls
    program = host.code / "versions" / NEW / "bin/qd"
    assert "from tui.cli import main" in program.read_text()
    assert program.stat().st_mode & 0o777 == host.code.stat().st_mode & 0o777 == 0o755


def test_only_a_damaged_version_is_unpacked_again(host: FakeHost) -> None:
    host.put(OLD, b"never read")
    (host.code / "current/bin/qd").chmod(0o644)
    assert host.order("stand")["damaged"] == "bin/qd"
    host.put(OLD)
    assert host.order("stand")["damaged"] == "" and host.versions == [OLD]


def test_upload_that_is_cut_anywhere_leaves_nothing(host: FakeHost) -> None:
    own_bytes = len(archive(with_libraries=False))
    for size in (40, own_bytes - 1, own_bytes, own_bytes + 1, own_bytes + 40, len(archive()) - 1):
        with pytest.raises(OrderFailed, match=r"^the upload is incomplete"):
            host.put(NEW, archive()[:size])
        assert host.versions == [OLD]


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EIO])
def test_disk_error_removes_the_new_version_and_its_python(host: FakeHost, number: int) -> None:
    host.upload_python("new")
    host.failures[f"rename .{NEW}"] = OSError(number, "broken", "/file")
    with pytest.raises(OrderFailed) as error:
        host.put(NEW)
    assert str(error.value) == (
        "/file: broken" if number == errno.EIO else f"{host.code}: broken; free up space there"
    )
    assert host.versions == [OLD] and not host.python.exists()


def test_noexec_mount_is_refused(host: FakeHost) -> None:
    host.mount_flags = os.ST_NOEXEC
    with pytest.raises(OrderFailed, match="mounted noexec"):
        host.put(NEW)


def test_libraries_are_shared_only_if_equal_and_intact(host: FakeHost) -> None:
    library = host.code / "current" / SITE / "dep/lib.py"
    host.put(NEW, archive(with_libraries=False), shared_libraries="libs")
    assert library.samefile(host.code / "versions" / NEW / SITE / "dep/lib.py")
    with pytest.raises(OrderFailed, match="libraries have changed"):
        host.put("0.8.0-c", archive(with_libraries=False), shared_libraries="other")
    library.write_text("damaged")
    with pytest.raises(OrderFailed, match="libraries have changed"):
        host.put("0.8.0-c", archive(with_libraries=False), shared_libraries="libs")


# --- keys


def test_keys_appear_in_no_command(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    host.put(OLD)
    host.join()
    assert host.commands == [f"{OLD}: tui.deploy.join_host store {host.home} lab "]
    assert (host.home / KEY).read_text() == "secret\n"
    assert host.home.stat().st_mode & 0o777 == 0o700


def test_damaged_key_is_replaced_without_a_restart(host: FakeHost) -> None:
    key = write(host.home / KEY)
    host.join(b"other\n", damaged=host.order("damaged_keys", version=OLD, mesh="lab"))
    assert key.read_text() == "other\n" and list(key.parent.iterdir()) == [key]
    assert STOP not in host.commands


def test_mesh_key_is_replaced_only_while_the_agent_is_stopped(host: FakeHost) -> None:
    host.join(b"other\n", replaces_key=True)
    assert host.commands == [STOP, f"{OLD}: tui.deploy.join_host store {host.home} lab ", ENABLE, RESTART]
    assert host.loaded_key == "other\n"


@pytest.mark.parametrize(("command", "reason"), [(STOP, "didn't stop"), ("join_host", "no way")])
def test_failed_replacement_leaves_the_agent_running_with_its_key(
    host: FakeHost, command: str, reason: str
) -> None:
    host.failures[command] = "no way"
    with pytest.raises(OrderFailed, match=reason):
        host.join(b"other\n", replaces_key=True)
    assert host.agent and host.loaded_key == "secret\n"


@pytest.mark.parametrize(
    ("stderr", "reason"), [("bad bundle", "bad bundle"), ("", "storing the keys: exit 1")]
)
def test_failed_key_repair_restores_the_keys(host: FakeHost, stderr: str, reason: str) -> None:
    damaged = write(host.home / "config/backbone.key", "half")
    host.failures["join_host"] = stderr
    with pytest.raises(OrderFailed, match=reason):
        host.join(damaged=[str(damaged)])
    assert (host.home / KEY).read_text() == "secret\n" and damaged.read_text() == "half"


def test_version_without_a_key_check_reports_no_damage(host: FakeHost) -> None:
    host.failures["key_check"] = "No module named tui.deploy.key_check"
    assert host.order("damaged_keys", version=OLD, mesh="lab") == []


# --- files besides the agent's own


def test_system_service_gets_command_launcher_and_needrestart_setting(host: FakeHost) -> None:
    assert [file for file in host.files() if file.startswith(("etc", "usr"))] == [
        "etc/needrestart/conf.d/quarterdeck.conf",
        "etc/systemd/system/quarterdeck.service",
        "usr/bin/python3",
        "usr/bin/qd",
        "usr/local/bin/qd",
    ]


def test_user_service_stays_in_the_home_and_on_its_host(tmp_path: Path) -> None:
    write(tmp_path / "etc/machine-id", "abc\n")
    host = FakeHost(tmp_path, service="user").deploy()
    assert [file for file in host.files() if file.startswith(("etc", "usr"))] == [
        "etc/machine-id",
        "usr/bin/python3",
    ]
    assert (host.folder / ".local/bin/qd").is_symlink() and host.groups == set()
    drop_in = host.units / "quarterdeck.service.d/host.conf"
    assert drop_in.read_text() == "[Unit]\nConditionHost=|abc\nConditionHost=|web-1\n"

    host.name = "web-2"
    with pytest.raises(OrderFailed, match="this home folder belongs to web-1"):
        host.order("remove")
    assert host.commands == []


@pytest.mark.parametrize(
    ("file", "warning"),
    [("usr/local", "qd is not on the PATH"), ("etc/needrestart", "needrestart may restart")],
)
def test_optional_file_that_cannot_be_written_only_warns(tmp_path: Path, file: str, warning: str) -> None:
    write(tmp_path / file)
    host = FakeHost(tmp_path).deploy()
    assert host.run(OLD)["state"] == "alive"
    assert host.steps[0].startswith(warning)


def test_leaving_mark_is_set_and_cleared(host: FakeHost) -> None:
    mark = host.home / "state/lab/web-1/leaving"
    host.order("leave", leaves=False)
    host.order("leave", leaves=True)
    mark.parent.mkdir(parents=True)
    host.order("leave", leaves=True)
    assert mark.exists()
    host.order("leave", leaves=False)
    assert not mark.exists()


# --- removal


@pytest.mark.parametrize("failing", ["nothing", *REMOVE_SERVICE])
def test_removal_stops_the_agent_and_leaves_no_file(host: FakeHost, failing: str) -> None:
    for file in (
        "run/quarterdeck/socket",
        "var/spool/quarterdeck/job",
        "etc/systemd/system/quarterdeck-trial.service",
    ):
        write(host.root / file)
    host.failures[failing] = "failed"
    assert host.order("remove") == {"there": True}
    assert host.commands == [*REMOVE_SERVICE, "groupdel quarterdeck"]
    assert host.files() == ["usr/bin/python3"]
    assert host.units.is_dir() and (host.root / "usr/local/bin").is_dir()


def test_failed_removal_can_be_repeated(host: FakeHost) -> None:
    host.failures["rmtree quarterdeck"] = OSError(errno.EIO, "I/O error")
    with pytest.raises(OrderFailed, match="I/O error"):
        host.order("remove")
    host.failures.clear()
    assert host.order("remove") == {"there": True}
    assert host.files() == ["usr/bin/python3"]


def test_removal_of_a_user_service_empties_only_the_home(tmp_path: Path) -> None:
    host = FakeHost(tmp_path, service="user").deploy()
    of_system = write(tmp_path / "run/quarterdeck/socket")
    host.order("remove")
    assert host.commands == [*(line.replace("ctl ", "ctl --user ") for line in REMOVE_SERVICE), "crontab -l"]
    assert list(host.folder.iterdir()) == [] and of_system.exists()


def test_agent_of_a_loop_is_killed_after_its_grace_period(tmp_path: Path) -> None:
    host = FakeHost(tmp_path, service="loop").deploy()
    host.failures["SIGTERM agent"] = "ignored"
    host.order("remove")
    assert host.commands == ["SIGKILL loop", "SIGTERM agent", "SIGKILL agent", "crontab -l"]
    assert host.now_s == 75


def test_removal_keeps_the_admins_group_and_drop_in_and_a_launcher_for_jobs(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    host.groups.add("quarterdeck")
    host.deploy()
    drop_in = write(host.units / "quarterdeck.service.d/own.conf")
    crontab = write(tmp_path / "etc/crontab", "0 3 * * * root qd heartbeat backup -- true\n")
    host.order("remove")
    assert host.commands == REMOVE_SERVICE and drop_in.exists()
    for folder in ("usr/bin", "usr/local/bin"):
        assert (tmp_path / folder / "qd").read_text().startswith("#!/bin/sh")
    assert f"in {crontab} keep running" in host.steps[1]


def test_group_commands_fall_back_to_busybox(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    host.failures = {"groupadd": FileNotFoundError(), "groupdel": FileNotFoundError()}
    assert host.deploy().groups == {"quarterdeck"}
    host.order("remove")
    assert host.commands[-2:] == ["groupdel quarterdeck", "delgroup quarterdeck"]


def test_unit_without_code_is_removed_only_if_deploy_wrote_it(host: FakeHost) -> None:
    shutil.rmtree(host.code)
    assert host.order("stand")["there"]
    assert host.order("remove") == {"there": True} and not host.unit.exists()

    host.clear()
    write(host.unit, "ExecStart=/usr/bin/qd-agent\n")
    with pytest.raises(OrderFailed, match="not written by qd deploy"):
        host.order("remove")
    assert host.commands == [] and host.unit.exists()


def test_removal_of_a_user_service_keeps_other_files(tmp_path: Path) -> None:
    host = FakeHost(tmp_path, service="user").deploy()
    FakeHost(tmp_path).deploy()
    other = write(host.folder / ".local/share/other")
    (host.units / "default.target.wants").mkdir(exist_ok=True)
    host.order("remove")
    assert other.exists() and not (host.folder / ".config").exists()
    assert {"etc/needrestart/conf.d/quarterdeck.conf", "usr/bin/qd"} <= set(host.files())


def test_upload_without_a_start_is_found_and_removed(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    host.put(OLD)
    assert host.order("stand")["there"]
    assert host.order("remove") == {"there": True} and not host.code.exists()


# --- the installer's process


def test_start_clears_the_clone_mark_and_survives_an_unwritable_result(host: FakeHost) -> None:
    mark = write(host.home / "state/lab/web-1" / REFUSED_COPY)
    host.failures["replace last-run.json.new"] = OSError(errno.ENOSPC, "full")
    assert host.run(OLD, attempt="one")["state"] == "alive"
    assert not mark.exists()


def test_unexpected_error_of_a_start_is_named_and_stored(host: FakeHost) -> None:
    host.failures["update"] = KeyError("odd")
    for _ in range(2):
        with pytest.raises(OrderFailed, match=r"^KeyError: 'odd'$"):
            host.run(OLD, attempt="one")
        host.failures.clear()


@pytest.mark.parametrize("exists", [True, False])
def test_user_keeps_the_umask_and_gets_an_existing_runtime_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exists: bool
) -> None:
    monkeypatch.setattr(
        "tui.deploy.installer.on_host.Orders.stand", lambda *_: os.environ.get("XDG_RUNTIME_DIR")
    )
    host = FakeHost(tmp_path, service="user")
    if exists:
        write(tmp_path / "run/user/1000/bus")
    assert host.order("stand") == ("/run/user/1000" if exists else None)
    assert host.process_calls == []
