"""Tests first start, upgrade and rollback on a fake host: the commands, their order, and a failure at each step."""

import errno
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.tui.deploy.fake_host import (
    ENABLE,
    JOURNAL,
    KILL,
    NEW,
    OLD,
    RELOAD,
    RESTART,
    STOP,
    FakeHost,
    OrderFailed,
    PowerLoss,
    write,
)
from tui.exit_codes import NOT_AUTHORISED, USAGE

UPDATE = f"{OLD}: qd update web-1 --yes --timeout 25s"
ROLLBACK = [KILL, ENABLE, RESTART]
SEE_LOG = "`journalctl -u quarterdeck` there shows more"
ROLLED_BACK = f"rolled back to version 0.8.0; {SEE_LOG}"


def self_test(version: str) -> str:
    return f"{version}: qd doctor --self-test --json --mesh lab --via web-1"


@pytest.fixture
def joined(tmp_path: Path) -> FakeHost:
    """Returns a host that has OLD and the keys, and has never run an agent."""
    host = FakeHost(tmp_path)
    host.put(OLD)
    host.join()
    host.clear()
    return host


@pytest.fixture
def host(tmp_path: Path) -> FakeHost:
    """Returns a host that runs OLD, and has the files of NEW."""
    host = FakeHost(tmp_path).deploy()
    host.put(NEW)
    return host


def failure_of(host: FakeHost, version: str, **settings: Any) -> str:
    with pytest.raises(OrderFailed) as error:
        host.run(version, **settings)
    return str(error.value)


def assert_settled_on(host: FakeHost, version: str) -> None:
    assert host.current == host.agent.version == host.record["version"] == version
    assert not (host.code / "trial.json").exists()
    assert list(host.units.rglob("*trial*")) == []


# --- first start


def test_first_start_installs_enables_and_starts(joined: FakeHost) -> None:
    row = joined.run(OLD, max_role="operate", bind="wg0", metrics="9420", ssh_port=22)

    assert joined.commands == ["groupadd --system quarterdeck", RELOAD, ENABLE, RESTART]
    assert joined.steps == ["starting the agent"]
    assert joined.agent.config == {"max_role": "operate", "bind": "wg0", "metrics": "9420"}
    assert (row["id"], row["others"], row["local"]) == (joined.id, 1, "127.0.0.1:7420")
    assert joined.record["row"] == row
    assert set(joined.record) == {"mesh", "name", "kind", "version", "unit", "python", "row"}
    assert_settled_on(joined, OLD)


def test_start_survives_the_end_of_the_login(joined: FakeHost) -> None:
    joined.run(OLD)
    ignored = [(number, signal.SIG_IGN) for number in (signal.SIGHUP, signal.SIGPIPE, signal.SIGTERM)]
    assert joined.process_calls == ["umask 022", "setsid", *ignored, "exit"]


def test_first_start_that_crashes_is_stopped_and_can_be_repeated(joined: FakeHost) -> None:
    joined.crashing = {OLD}
    assert failure_of(joined, OLD) == "the agent was not alive within 60 s: bad start"
    assert joined.commands[-3:] == [RESTART, JOURNAL, STOP]
    assert joined.now_s == 60
    assert joined.record["row"] is None

    joined.crashing.clear()
    joined.clear()
    joined.run(OLD)
    assert joined.commands == [ENABLE, RESTART]


@pytest.mark.parametrize("command", [RELOAD, RESTART, "qd nodes"])
def test_first_start_fails_with_a_command_that_it_needs(joined: FakeHost, command: str) -> None:
    joined.failures[command] = "failed"
    assert failure_of(joined, OLD) == "the agent was not alive within 60 s"
    assert joined.agent is None


def test_service_that_cannot_be_enabled_is_reported(joined: FakeHost) -> None:
    joined.failures[ENABLE] = "Access denied\n"
    joined.run(OLD)
    assert joined.steps[-1] == f"the agent may not start at boot: Access denied; run `{ENABLE}` there"


def test_first_host_needs_no_peer_and_drops_unused_pythons(joined: FakeHost) -> None:
    joined.has_peers = lambda agent: False
    unused = write(joined.code / "python/unused/bin/python3")
    assert joined.run(OLD)["others"] == 0
    assert not unused.exists()


# --- upgrade


@pytest.mark.parametrize("state", ["alive", "degraded", "draining"])
def test_upgrade_replaces_the_agent_in_place(host: FakeHost, state: str) -> None:
    pid = host.agent.pid
    host.row_changes[NEW] = {"state": state, "fresh": None}
    (host.code / "current.new").symlink_to("left by an interrupted run")

    row = host.run(NEW, max_role="admin")

    assert host.commands == [UPDATE, self_test(NEW)]
    assert host.agent.pid == pid
    assert row["build"] == NEW and host.record["row"] == row
    assert_settled_on(host, NEW)


def test_changed_unit_is_reloaded_before_the_restart(host: FakeHost) -> None:
    host.run(NEW, kind="gateway")
    assert host.commands == [RELOAD, ENABLE, RESTART, self_test(NEW)]
    assert host.agent.option("--kind") == "gateway"


@pytest.mark.parametrize(
    ("before", "after", "commands"),
    [("observe", None, [ENABLE, RESTART]), (None, "operate", [ENABLE, RESTART]), ("operate", None, [UPDATE])],
)
def test_agent_that_would_refuse_the_update_is_restarted(
    tmp_path: Path, before: str | None, after: str | None, commands: list[str]
) -> None:
    host = FakeHost(tmp_path).deploy(max_role=before)
    host.put(NEW)
    assert host.run(NEW, max_role=after)["max_role"] == (after or before)
    assert host.commands == [*commands, self_test(NEW)]


def test_agent_without_its_python_is_killed_so_that_its_daemons_stay(host: FakeHost) -> None:
    (host.code / "current/bin/python3").unlink()
    host.run(NEW)
    assert host.commands == [KILL, ENABLE, RESTART, self_test(NEW)]


@pytest.mark.parametrize("status", [USAGE, NOT_AUTHORISED])
def test_host_without_a_usable_own_key_is_upgraded_and_rolled_back(host: FakeHost, status: int) -> None:
    host.failures[UPDATE] = "no key"
    host.exit_status = status
    host.failing_self_test = {NEW}
    assert ROLLED_BACK in failure_of(host, NEW)
    assert_settled_on(host, OLD)

    host.failing_self_test.clear()
    host.clear()
    host.run(NEW)
    assert host.commands == [UPDATE, KILL, ENABLE, RESTART, self_test(NEW)]


def test_only_a_stopped_agent_loses_the_bytecode_that_no_checksum_covers(host: FakeHost) -> None:
    compiled = write(host.code / "current/lib/__pycache__/own.pyc")
    host.run(OLD)
    assert compiled.exists()

    host.stop_agent()
    host.clear()
    host.run(OLD)
    assert host.commands == [ENABLE, RESTART, self_test(OLD)]
    assert not compiled.exists()
    assert host.order("stand")["damaged"] == ""


def test_upgrade_keeps_two_versions_and_their_pythons(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    host.has_peers = lambda agent: False
    host.upload_python(OLD)
    host.deploy()
    write(host.code / "python/.uploading/file")
    for version in (NEW, "0.9.0-c"):
        host.upload_python(version)
        host.put(version)
        host.run(version)
    assert host.versions == [NEW, "0.9.0-c"]
    assert sorted(path.name for path in (host.code / "python").iterdir()) == [".uploading", *host.versions]


def test_self_test_of_a_busy_agent_is_retried(host: FakeHost) -> None:
    host.failures["--self-test"] = "busy"
    host.on_sleep = host.failures.clear
    host.run(NEW)
    assert host.commands.count(self_test(NEW)) == 2


def test_repeated_attempt_returns_its_result_without_running_again(host: FakeHost) -> None:
    host.crashing = {NEW}
    first = failure_of(host, NEW, attempt="one")
    host.crashing.clear()
    host.clear()
    assert failure_of(host, NEW, attempt="one") == first
    assert host.commands == []
    assert host.run(NEW, attempt="two")["build"] == NEW


# --- rollback


@pytest.mark.parametrize(
    ("failure", "reason"),
    [("Traceback\nqd: bad import\n\n", "bad import"), ("", "the agent refused the upgrade")],
)
def test_refused_update_rolls_back_without_a_restart(host: FakeHost, failure: str, reason: str) -> None:
    host.failures[UPDATE] = failure
    assert failure_of(host, NEW, bind="wg0") == f"{reason}; {ROLLED_BACK}"
    assert host.commands == [UPDATE]
    assert host.now_s == 0
    assert_settled_on(host, OLD)


def test_update_succeeds_although_qd_takes_long_to_load(host: FakeHost) -> None:
    host.run_times_s[UPDATE] = 45
    host.run(NEW)
    assert_settled_on(host, NEW)


def test_update_that_times_out_rolls_back(host: FakeHost) -> None:
    host.failures[UPDATE] = subprocess.TimeoutExpired("qd", 30)
    assert failure_of(host, NEW).endswith(f"timed out after 30 seconds; {ROLLED_BACK}")


def test_rollback_restarts_an_old_agent_that_is_leaving(host: FakeHost) -> None:
    host.failures[UPDATE] = "leaving"
    host.row_changes[OLD] = {"state": "leaving"}
    failure_of(host, NEW)
    assert host.commands[-3:] == ROLLBACK


def test_crash_restores_version_unit_and_config(host: FakeHost) -> None:
    write(host.config, "port = 1\n").chmod(0o600)
    record = host.record
    host.crashing = {NEW}

    reason = failure_of(host, NEW, kind="gateway", bind="wg0")

    assert reason == f"the agent was not alive within 30 s: bad start; {ROLLED_BACK}"
    assert host.commands == [RELOAD, ENABLE, RESTART, JOURNAL, RELOAD, *ROLLBACK]
    assert 30 <= host.now_s < 35
    assert host.agent.option("--kind") == "compute" and host.agent.config == {"port": 1}
    assert host.config.stat().st_mode & 0o777 == 0o600
    assert host.record == record
    assert_settled_on(host, OLD)


@pytest.mark.parametrize("row", [{"state": "leaving"}, {"fresh": False}, {"name": "other"}])
def test_unhealthy_version_rolls_back(host: FakeHost, row: dict[str, Any]) -> None:
    host.row_changes[NEW] = row
    assert failure_of(host, NEW) == f"the agent was not alive within 30 s; {ROLLED_BACK}"
    assert host.commands == [UPDATE, JOURNAL, *ROLLBACK]
    assert_settled_on(host, OLD)


@pytest.mark.parametrize("build", [NEW, OLD])
def test_version_that_loses_its_peers_rolls_back(host: FakeHost, build: str) -> None:
    """The build stays the same if only the Python or a library changes."""
    host.row_changes[NEW] = {"build": build}
    host.has_peers = lambda agent: agent.version == OLD
    assert failure_of(host, NEW) == f"the agent was not alive within 30 s; {ROLLED_BACK}"
    assert_settled_on(host, OLD)


def test_bind_that_isolates_the_host_is_undone_in_the_running_agent(host: FakeHost) -> None:
    host.has_peers = lambda agent: "bind" not in agent.config
    assert failure_of(host, OLD, bind="wg0") == (
        f"with --bind wg0 the agent saw no other node within 30 s; rolled back to the previous settings; {SEE_LOG}"
    )
    assert host.agent.config == {}


def test_old_process_does_not_pass_for_the_restarted_one(host: FakeHost) -> None:
    host.failures[RESTART] = "failed"
    host.on_sleep = host.failures.clear
    assert "rolled back to the previous settings;" in failure_of(host, OLD, kind="gateway")
    assert_settled_on(host, OLD)


@pytest.mark.parametrize(("build", "retest"), [(NEW, []), (OLD, [self_test(OLD)])])
def test_failed_self_test_rolls_back(host: FakeHost, build: str, retest: list[str]) -> None:
    host.failing_self_test = {NEW}
    host.row_changes[NEW] = {"build": build}
    assert (
        failure_of(host, NEW) == f"the self-test failed: the agent can't run programs: no pty; {ROLLED_BACK}"
    )
    assert host.commands == [UPDATE, self_test(NEW), *ROLLBACK, *retest]
    assert_settled_on(host, OLD)


@pytest.mark.parametrize(("stderr", "reason"), [("qd: busy", "busy"), ("", "qd doctor: exit 1")])
def test_self_test_without_a_result_rolls_back(host: FakeHost, stderr: str, reason: str) -> None:
    host.failures["--self-test"] = stderr
    assert failure_of(host, NEW) == f"the self-test failed: {reason}; {ROLLED_BACK}"
    assert host.commands.count(self_test(NEW)) == 3


@pytest.mark.parametrize(
    "file",
    [
        "config.toml",
        "trial.json",
        "quarterdeck-trial.service",
        "current",
        "quarterdeck.service",
        "deployed.json",
    ],
)
def test_write_error_at_any_step_leaves_the_old_version_and_settings(host: FakeHost, file: str) -> None:
    write(host.config, "port = 1\n")
    host.failures[f"replace {file}.new"] = OSError(errno.ENOSPC, "No space left on device")
    assert "No space left on device" in failure_of(host, NEW, kind="gateway", bind="wg0")
    assert host.current == host.agent.version == host.record["version"] == OLD
    assert host.config.read_text() == "port = 1\n"
    assert host.agent.option("--kind") == "compute"
    assert (KILL in host.commands) == (file == "deployed.json"), "only a replaced agent is restarted"


def test_agent_that_is_isolated_after_a_failed_update_is_restarted(host: FakeHost) -> None:
    host.failures[UPDATE] = "timeout"
    host.has_peers = lambda agent: UPDATE not in host.commands
    failure_of(host, OLD, bind="wg0")
    assert host.commands[-3:] == ROLLBACK


@pytest.mark.parametrize("was_running", [True, False])
def test_rollback_to_a_version_that_does_not_start_says_so(host: FakeHost, was_running: bool) -> None:
    host.crashing = {OLD, NEW}
    if not was_running:
        host.stop_agent()
    assert "rolled back to version 0.8.0, which didn't respond either;" in failure_of(host, NEW)
    assert host.current == OLD and 60 <= host.now_s < 65


def test_failed_repair_claims_no_rollback_and_waits_once(host: FakeHost) -> None:
    host.crashing = {OLD}
    host.stop_agent()
    assert failure_of(host, OLD) == f"the agent was not alive within 30 s: bad start; {SEE_LOG}"
    assert host.now_s < 35


def test_rollback_within_a_version_names_the_build(host: FakeHost) -> None:
    host.put("0.8.0-d")
    host.crashing = {"0.8.0-d"}
    assert "rolled back to the previous build;" in failure_of(host, "0.8.0-d")


@pytest.mark.parametrize(("free_bytes", "versions"), [(2**20 - 1, [OLD]), (2**20, [OLD, NEW])])
def test_failed_version_is_deleted_only_from_a_full_disk(
    host: FakeHost, free_bytes: int, versions: list[str]
) -> None:
    host.free_bytes = free_bytes
    host.crashing = {NEW}
    failure_of(host, NEW)
    assert host.versions == versions


def test_running_version_stays_on_a_full_disk(host: FakeHost) -> None:
    host.free_bytes = 0
    host.run(NEW)
    assert host.versions == [OLD, NEW]


# --- interrupted upgrade


def interrupt(host: FakeHost, command: str, version: str, **settings: Any) -> None:
    host.failures[command] = PowerLoss()
    with pytest.raises(PowerLoss):
        host.run(version, **settings)
    host.failures.clear()
    host.clear()


@pytest.mark.parametrize(("service", "target"), [("system", "multi-user"), ("user", "default")])
def test_reboot_during_an_upgrade_would_start_the_old_version(
    tmp_path: Path, service: str, target: str
) -> None:
    host = FakeHost(tmp_path / "5%$", service=service).deploy()
    host.put(NEW)
    interrupt(host, "replace current.new", NEW)
    code = str(host.code).replace("5%$", "5%%$$")
    assert (host.units / f"{target}.target.wants/quarterdeck-trial.service").read_text() == (
        "[Unit]\nBefore=quarterdeck.service\n\n[Service]\nType=oneshot\n"
        f'ExecStart=/bin/ln -sfn versions/{OLD} "{code}/current"\n'
    )


@pytest.mark.parametrize(("command", "commands"), [(UPDATE, []), ("--self-test", ROLLBACK)])
def test_next_deploy_rolls_an_interrupted_upgrade_back(
    host: FakeHost, command: str, commands: list[str]
) -> None:
    interrupt(host, command, NEW)
    assert host.order("stand")["trial"] and host.current == NEW

    host.put(NEW)
    assert host.commands == commands
    assert host.steps == ["rolling back to the previous version, because the last upgrade was interrupted"]
    assert_settled_on(host, OLD)


@pytest.mark.parametrize("settings", [{"bind": "wg0"}, {"kind": "gateway"}])
def test_interrupted_change_of_settings_is_undone_in_the_running_agent(
    host: FakeHost, settings: dict[str, str]
) -> None:
    interrupt(host, "--self-test", OLD, **settings)
    host.join()
    assert host.agent.config == {} and host.agent.option("--kind") == "compute"


def test_interrupted_version_never_becomes_the_rollback_target(host: FakeHost) -> None:
    interrupt(host, "--self-test", NEW)
    host.failing_self_test = {NEW}
    assert failure_of(host, NEW).endswith(ROLLED_BACK)
    assert_settled_on(host, OLD)


# --- services of a user


def test_user_service_never_calls_the_system_manager(tmp_path: Path) -> None:
    host = FakeHost(tmp_path, service="user").deploy()
    host.put(NEW)
    host.crashing = {NEW}
    assert "`journalctl --user -u quarterdeck`" in failure_of(host, NEW)
    assert host.commands[1:] == [line.replace("ctl ", "ctl --user ") for line in (JOURNAL, *ROLLBACK)]
    assert_settled_on(host, OLD)


def test_loop_is_killed_before_its_agent_in_a_restart_and_a_rollback(tmp_path: Path) -> None:
    host = FakeHost(tmp_path, service="loop").deploy()
    host.add_process("/bin/sh", "/another/keep")
    host.add_process("python3", "/another/current/bin/qd-agent")
    host.put(NEW)
    host.row_changes[NEW] = {"state": "leaving"}
    write(host.code / "agent.log", "ValueError: bad\n")

    reason = failure_of(host, NEW, kind="gateway")

    assert "ValueError: bad;" in reason and f"`tail {host.code}/agent.log`" in reason
    assert host.commands[:3] == ["SIGKILL loop", "SIGTERM agent", "start loop"]
    assert host.commands[3:] == ["SIGKILL loop", "SIGKILL agent", "start loop"]
    assert host.agent.version == OLD and host.agent.option("--kind") == "compute"


# --- unusual starting points


def test_agent_without_a_run_file_is_restarted(host: FakeHost) -> None:
    (host.home / "run/agent.json").unlink()
    host.run(NEW)
    assert host.commands == [ENABLE, RESTART, self_test(NEW)]


def test_refused_update_does_not_restart_a_host_that_never_had_peers(host: FakeHost) -> None:
    host.has_peers = lambda agent: False
    host.failures[UPDATE] = "refused"
    failure_of(host, NEW)
    assert host.commands == [UPDATE]


@pytest.mark.parametrize("was_running", [True, False])
def test_rollback_of_settings_waits_only_for_an_agent_that_was_running(
    host: FakeHost, was_running: bool
) -> None:
    host.crashing = {OLD}
    if not was_running:
        host.stop_agent()
    assert ("didn't respond either" in failure_of(host, OLD, kind="gateway")) == was_running


def test_rollback_after_a_failed_self_test_verifies_the_old_version(host: FakeHost) -> None:
    host.failing_self_test = {NEW}
    host.crashing = {OLD}
    assert "didn't respond either" in failure_of(host, NEW)


def test_unhealthy_agent_with_the_old_build_is_restarted_in_the_rollback(host: FakeHost) -> None:
    host.row_changes[NEW] = {"build": OLD, "fresh": False}
    failure_of(host, NEW)
    assert_settled_on(host, OLD)
