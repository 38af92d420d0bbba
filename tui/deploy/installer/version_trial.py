"""Starts a version on a host, and rolls back to the previous version if the new agent is unhealthy.

Until the new version is verified, an extra systemd unit restores the previous version if the host reboots.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

import json
import logging
import shutil
import time
from pathlib import Path
from typing import NotRequired, TypedDict, cast

from tui.deploy.installer.agent_service import read_json, write_atomically
from tui.deploy.installer.host_facts import NodeRow, Record, remove_unverified_bytecode, version_number
from tui.deploy.installer.host_order import InstallError, last_message, respond
from tui.deploy.installer.installation import UP, Installation
from tui.deploy.installer.version_files import remove_unused_pythons

logger = logging.getLogger(__name__)

UPGRADE_TIMEOUT_S = 30.0
"""Maximum wait for the agent to be alive after an upgrade or a rollback."""
FIRST_START_TIMEOUT_S = 60.0
"""Maximum wait for the agent to be alive after a first installation, which has no version to roll back to."""
UPDATE_COMMAND_TIMEOUT_S = 90.0
"""Maximum run time of `qd update`. The command's own timeout excludes loading its code, which is slow on a busy host."""
SELF_TEST_TRIES = 3
"""Number of attempts at the self-test, since an agent that has just started may be too busy to respond."""
KEY_ERRORS = (2, 4)
"""Exit statuses of `qd update` for a key that can't be read, and for one that is missing, unlisted, limited or revoked."""


class NoOwnKey(Exception):
    """Raised if the host has no local operator key with which to sign `qd update` for its agent."""


class Trial(TypedDict):
    """The rollback target of an upgrade: the previous version and settings, stored in trial.json."""

    version: str
    record: Record
    config: str
    drop_in: NotRequired[str]


class VersionTrial:
    """Starts the requested version of the agent, verifies its health, and rolls back on failure."""

    def __init__(self, install: Installation) -> None:
        self.install = install
        self.order = install.order
        self._agent_replaced = False
        """True once the agent was restarted, or has accepted an update."""

    def start_first_version(self) -> NodeRow:
        """Starts the agent of a first installation. On failure, stops the service and keeps the code for a retry."""
        install = self.install
        record = self.wanted()
        write_json(install.record_file, {**record, "row": None})
        respond(step="starting the agent")
        install.switch_to(record["version"])
        self.start(record)
        row = self.wait_until_up(FIRST_START_TIMEOUT_S, record)
        if row is None:
            cause = install.last_logged_error()
            install.service.stop()
            raise InstallError(f"the agent was not alive within {FIRST_START_TIMEOUT_S:g} s{cause}")
        write_json(install.record_file, {**record, "row": row})
        remove_unused_pythons(install)
        return row

    def upgrade_or_roll_back(self, config: str) -> NodeRow:
        """Starts a new version or new settings, and rolls back on failure. `config` is the config.toml to restore."""
        install = self.install
        previous: Trial = {
            "version": str(install.version()),
            "record": install.record() or {},
            "config": config,
            "drop_in": install.service.drop_in(),
        }
        try:
            row = self._upgrade(previous)
        except OSError as error:
            # Otherwise the next restart of the agent would run an untested version or untested settings.
            logger.debug("rolling back after a file error: %s", error)
            install.config.write(config)  # the trial file may not have been written
            self.roll_back(restart=self._agent_replaced)
            raise
        self.finish()
        for folder in (install.code / "versions").iterdir():
            if folder.name not in (previous["version"], self.order["version"]):
                shutil.rmtree(folder, ignore_errors=True)
        remove_unused_pythons(install)
        return row

    def _upgrade(self, previous: Trial) -> NodeRow:
        """Starts, verifies and records the new version. Rolls back and raises InstallError if the agent is unhealthy."""
        install = self.install
        record = self.wanted()
        old_row = install.row(previous["record"])
        old_pid = install.run_file().get("pid", 0)
        had_peers = bool(old_row and old_row["others"])
        write_json(install.trial_file, previous)
        install.service.set_boot_rollback(previous["version"], install.current)
        respond(step="starting the new version")
        if old_row is None:
            # The agent may be down because of corrupt bytecode.
            remove_unverified_bytecode(install.code / "versions" / record["version"])
        install.switch_to(record["version"])

        reason = ""
        if not old_pid or not self._can_update_in_place(previous, old_row):
            self.start(record)
        elif not (install.code / "versions" / previous["version"] / "bin/python3").exists():
            # An agent whose Python is gone may lack a module that its update needs.
            self.kill_and_restart()
        else:
            try:
                reason = self._update_in_place(previous)
                old_pid = 0  # the new version keeps the process
            except NoOwnKey:
                respond(step="restarting the agent, because the host's own operator key can't update it")
                self.kill_and_restart()
        self._agent_replaced = not reason

        row = None if reason else self.wait_until_up(UPGRADE_TIMEOUT_S, record, had_peers, old_pid)
        if row is None:
            raise InstallError(self._roll_back_failed_start(previous, old_row, reason))
        self._self_test_or_roll_back(previous, row)
        write_json(install.record_file, {**record, "row": row})
        return row

    def _roll_back_failed_start(self, previous: Trial, old_row: NodeRow | None, update_error: str) -> str:
        """Rolls back after the new agent failed to come up, and returns the error message.

        `old_row` is the node's status before the upgrade, or None if the agent was already down.
        """
        record = self.wanted()
        last_row = self.install.row(record)
        had_peers = bool(old_row and old_row["others"])
        is_isolated = had_peers and last_row is not None and not last_row["others"]
        bind = self.order.get("bind")
        if update_error:
            reason = update_error
        elif is_isolated and bind:
            reason = f"with --bind {bind} the agent saw no other node within {UPGRADE_TIMEOUT_S:g} s"
        else:
            cause = self.install.last_logged_error()
            reason = f"the agent was not alive within {UPGRADE_TIMEOUT_S:g} s{cause}"
        # An update that reported a timeout may still have applied the settings that isolate the agent.
        restart = self._agent_replaced or is_isolated
        can_recover = old_row is not None or previous["version"] != record["version"]
        outcome = self._roll_back_and_describe(previous, restart, wait=can_recover)
        return f"{reason}; {outcome}"

    def _self_test_or_roll_back(self, previous: Trial, row: NodeRow) -> None:
        """Runs the new agent's self-test. Rolls back and raises InstallError if the test fails."""
        reason = self.self_test_failure(self.wanted())
        if not reason:
            return
        outcome = self._roll_back_and_describe(previous, restart=True, wait=True)
        recorded_row = previous["record"]["row"]
        if recorded_row and row["build"] == recorded_row["build"]:
            # Test again. Otherwise `qd doctor` would attribute the failure to the restored version.
            self.self_test_failure(previous["record"])
        raise InstallError(f"the self-test failed: {reason}; {outcome}")

    def _can_update_in_place(self, previous: Trial, row: NodeRow | None) -> bool:
        """Returns True if the agent runs with the requested unit, and its `max_role` lets it accept `qd update`."""
        if row is None or self._changes_unit(previous):
            return False
        max_role = row.get("max_role") or "admin"
        return max_role != "observe" and self.order.get("max_role") in (None, max_role)

    def _changes_unit(self, previous: Trial) -> bool:
        changes_drop_in = previous.get("drop_in", "") != self.install.wanted_drop_in()
        return changes_drop_in or previous["record"]["unit"] != self.order["unit"]

    def _update_in_place(self, previous: Trial) -> str:
        """Has the agent replace its code while its daemons keep running. Returns the error, or an empty string.

        Raises NoOwnKey if the host can't sign the command.
        """
        name = previous["record"]["name"]
        argv = ("update", name, "--yes", "--timeout", "25s")
        result = self.install.qd(previous["version"], *argv, timeout=UPDATE_COMMAND_TIMEOUT_S)
        logger.debug("update in place: exit %d", result.returncode)
        if result.returncode in KEY_ERRORS:
            raise NoOwnKey
        if result.returncode:
            return last_message(result.stderr) or "the agent refused the upgrade"
        return ""

    def _roll_back_and_describe(self, previous: Trial, restart: bool, wait: bool) -> str:
        """Rolls back, and returns the outcome as the end of an error message."""
        target = self._rollback_target(previous)
        is_alive = self.roll_back(restart, wait)
        log_hint = f"`{self.install.service.log_command}` there shows more"
        if not target:
            return log_hint
        if wait and not is_alive:
            target += ", which didn't respond either"
        return f"rolled back to {target}; {log_hint}"

    def _rollback_target(self, previous: Trial) -> str:
        """Describes what a rollback would restore. Returns an empty string if the deployment changes nothing."""
        number = version_number(previous["version"])
        if number != version_number(self.order["version"]):
            return f"version {number}"
        if previous["version"] != self.order["version"]:
            return "the previous build"
        if self._changes_unit(previous) or previous["config"] != self.install.config.read():
            return "the previous settings"
        return ""

    def wanted(self) -> Record:
        """Returns the deployment record for the requested version and settings."""
        fields = {key: value for key, value in self.order.items() if key in Record.__annotations__}
        return cast(Record, fields)

    def start(self, record: Record) -> None:
        """Installs a version's unit, and restarts the service."""
        self.install.install_unit(record["unit"], self.install.wanted_drop_in())
        self.restart()

    def restart(self) -> None:
        """Restarts the service, without waiting for the agent."""
        warning = self.install.service.restart()
        if warning:
            respond(step=warning)

    def kill_and_restart(self) -> None:
        """Kills and restarts the agent. A graceful shutdown would also stop the daemons that the agent supervises."""
        self.install.service.kill()
        time.sleep(0.5)
        self.install.service.restart()

    def wait_until_up(
        self, timeout_s: float, record: Record, needs_peers: bool = False, old_pid: int = 0
    ) -> NodeRow | None:
        """Waits until the agent is alive and runs the code on disk. Returns its status, or None after the timeout.

        With `needs_peers`, the agent must also see another node. The process `old_pid` doesn't count.
        """
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            is_old_process = bool(old_pid) and self.install.run_file().get("pid") == old_pid
            row = None if is_old_process else self.install.row(record)
            if row and _is_ready(row, needs_peers):
                return row
            time.sleep(0.3)
        return None

    def self_test_failure(self, record: Record) -> str:
        """Runs the agent's self-test and returns the error; an empty string on success."""
        row = self.install.row(record) if self.install.is_read_only() else None
        if row is not None and not row["read_only"]:
            return "the agent runs without --read-only; add that flag to `ExecStart` in your own drop-in"
        argv = ("doctor", "--self-test", "--json", "--mesh", record["mesh"], "--via", record["name"])
        for _ in range(SELF_TEST_TRIES):
            result = self.install.qd(str(self.install.version()), *argv)
            try:
                (check,) = json.loads(result.stdout)["checks"]
            except (ValueError, KeyError, TypeError):
                time.sleep(1.0)
            else:
                if check["ok"]:
                    return ""
                return f"the agent can't run programs: {check.get('reason') or check['text']}"
        return last_message(result.stderr) or f"qd doctor: exit {result.returncode}"

    def roll_back(self, restart: bool | None = None, wait: bool = True) -> bool:
        """Restores the previous version and settings, and returns True if the agent is alive. Daemons keep running.

        The agent is always restarted if it isn't up on the previous build. Otherwise `restart` decides:
        - True: restart anyway. This is needed if the upgrade changed only Python or settings.
        - False: don't restart.
        - None: restart if the rollback changes the settings. This is used after an interrupted upgrade.

        `wait=False` skips waiting for an agent that isn't expected to start.
        """
        install = self.install
        trial = read_json(install.trial_file, Trial)
        if trial is None:
            return False
        record = trial["record"]
        tried_settings = self._settings()
        if (config := trial.get("config")) is not None:
            install.config.write(config)  # first: the previous version may not know a new setting
        if install.version() != trial["version"]:
            install.switch_to(trial["version"])
        install.install_unit(record["unit"], trial.get("drop_in", ""))
        if restart is None:
            restart = tried_settings != self._settings()

        row = install.row(record)
        recorded_row = record["row"]
        runs_old_build = bool(
            row and recorded_row and row["state"] in UP and row["build"] == recorded_row["build"]
        )
        logger.debug(
            "rollback to %s: restart=%s, runs_old_build=%s", trial["version"], restart, runs_old_build
        )
        if restart or not runs_old_build:
            self.kill_and_restart()
            row = self.wait_until_up(UPGRADE_TIMEOUT_S if wait else 0, record)
        self.finish()
        return row is not None

    def _settings(self) -> tuple[str, str, str]:
        return self.install.config.read(), self.install.service.installed(), self.install.service.drop_in()

    def finish(self) -> None:
        """Ends an upgrade or a rollback by deleting the stored rollback target and the boot-time rollback unit."""
        self.install.service.set_boot_rollback(None, self.install.current)
        if self.install.trial_file.exists():
            self.install.trial_file.unlink()


def _is_ready(row: NodeRow, needs_peers: bool) -> bool:
    if row["state"] not in UP or row["fresh"] is False:
        return False
    return bool(row["others"]) or not needs_peers


def write_json(path: Path, content: Record | Trial) -> None:
    write_atomically(path, json.dumps(content, indent=1) + "\n")
