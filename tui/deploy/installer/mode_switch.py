"""Converts an installed agent between running as root and read-only mode.

Each conversion takes effect when the drop-in is written or deleted, so a host that loses power boots in one of the two
modes. While the drop-in exists, systemd gives the agent's home to the agent's user at each start.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

import hashlib
import json
import logging
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from agent.system.files.folder_owner import agent_account
from tui.deploy.installer.agent_service import Systemd, read_json, read_text, write_atomically
from tui.deploy.installer.agent_user import give_folder, make_user
from tui.deploy.installer.host_command import HEARTBEATS, remove_shared_folders
from tui.deploy.installer.host_config import ConfigFile
from tui.deploy.installer.host_facts import NodeRow
from tui.deploy.installer.host_order import InstallError, last_message, respond
from tui.deploy.installer.installation import Installation
from tui.deploy.installer.version_trial import UPGRADE_TIMEOUT_S, VersionTrial

logger = logging.getLogger(__name__)

RECLAIM_TIMEOUT_S = 120.0
ROOTS_STATE = ("*/*/daemons/*/snapshot*", "*/*/images/updates.json")
"""Patterns for the state that only a root agent uses. A return to root keeps each file whose checksum still matches."""
STATE_CHECKSUMS = "state-checksums.json"


class ModeSwitch:
    """Switches a system service between root and read-only mode. Switches back if the agent fails in the new mode."""

    def __init__(self, install: Installation) -> None:
        self._install = install
        self._trial = VersionTrial(install)
        self._service = Systemd(install.service.unit.parent, user=False)

    def to_read_only(self) -> NodeRow:
        """Restarts a root agent as a read-only agent. Raises InstallError on failure."""
        make_user(self._install.code, self._install.home)
        respond(step="restarting the agent in read-only mode")
        return self._switch(self.confine, self.release, "runs as root again")

    def to_root(self) -> NodeRow:
        """Restarts a read-only agent as root. Raises InstallError on failure."""
        respond(step="restarting the agent as root")
        return self._switch(self.release, self.confine, "stays read-only")

    def _switch(self, change: Callable[[], None], undo: Callable[[], None], outcome: str) -> NodeRow:
        """Restarts the agent with `change` applied. On failure, applies `undo` and reports `outcome` with the error."""
        record = self._install.record() or {}
        before = self._install.row(record)
        try:
            self._restart_after(change)
            return self._verify(needs_peers=bool(before and before["others"]))
        except (InstallError, OSError) as error:
            logger.debug("restoring the previous mode after %s", type(error).__name__)
            self._restart_after(undo)
            if self._trial.wait_until_up(UPGRADE_TIMEOUT_S, record) is None:
                outcome += ", but doesn't respond"
            log_hint = f"`{self._service.log_command}` there shows more"
            raise InstallError(f"{error}; the agent {outcome}; {log_hint}") from error

    def _restart_after(self, change: Callable[[], None]) -> None:
        try:
            change()
        finally:
            self._trial.restart()

    def _verify(self, needs_peers: bool) -> NodeRow:
        """Returns the restarted agent's status. Raises InstallError unless the agent is alive and passes its self-test."""
        record = self._install.record() or {}
        row = self._trial.wait_until_up(UPGRADE_TIMEOUT_S, record, needs_peers)
        if row is None:
            cause = self._install.last_logged_error()
            raise InstallError(f"the agent was not alive within {UPGRADE_TIMEOUT_S:g} s{cause}")
        reason = self._trial.self_test_failure(record)
        if reason:
            raise InstallError(f"the self-test failed: {reason}")
        return row

    def _stop(self) -> None:
        if self._service.unit.exists() and not self._service.pause():
            raise InstallError("the agent didn't stop")

    def confine(self) -> None:
        """Stops the agent, and sets up read-only mode for its next start."""
        install = self._install
        make_user(install.code, install.home)
        self._stop()
        # Checked after the stop, when nobody can start another command.
        obstacle = install.conversion_obstacle()
        if obstacle:
            raise InstallError(obstacle)
        if not install.is_read_only():
            self._save_config()
        self._service.set_drop_in(install.order["drop_in"])
        self.complete_read_only()

    def complete_read_only(self) -> None:
        """Repairs an incomplete read-only setup, such as after an interrupted switch or a deleted systemd drop-in."""
        install = self._install
        account = agent_account() or make_user(install.code, install.home)
        if not self._service.drop_in():
            respond(step="restoring the deleted drop-in of its read-only agent")
            self._service.set_drop_in(read_text(install.read_only_mark))
        if not install.read_only_mark.exists():
            write_atomically(install.read_only_mark, self._service.drop_in())
        for folder in (HEARTBEATS, install.home):
            give_folder(folder, account)

    def check_read_only(self) -> None:
        """Reports a deleted systemd drop-in, for a dry run. Raises InstallError if the data folder needs a repair first."""
        home = self._install.home
        if not self._service.drop_in():
            respond(step="would restore the deleted drop-in of its read-only agent")
        # Root must not read these files with its own rights, because the agent's user could have planted links.
        account = agent_account()
        if account is None or not home.is_dir() or home.stat().st_uid != account.uid:
            raise InstallError(
                f"{home} doesn't belong to the read-only agent's user, so a dry run can't inspect it; "
                "`qd deploy` without --dry-run repairs that"
            )

    def _save_config(self) -> None:
        """Copies the configuration to a folder that only root can access, for use if the agent runs as root again."""
        install = self._install
        shutil.rmtree(install.root_config, ignore_errors=True)
        if install.owner() is not None:
            logger.debug("the agent's user already owns the configuration, so no copy can be trusted")
            return
        install.root_config.mkdir(mode=0o700)
        mesh_keys = shutil.ignore_patterns("mesh.key", "backbone.key", "identity_ed25519*", "joined_*")
        copy = install.root_config / "config"
        shutil.copytree(install.home / "config", copy, symlinks=True, ignore=mesh_keys)
        save_checksums(install.home / "state", install.root_config)
        os.sync()

    def save_settings(self) -> None:
        """Applies this deployment's settings, such as `--max-role`, to the root-only backup of the configuration."""
        install = self._install
        install.root_config.mkdir(mode=0o700, exist_ok=True)
        (install.root_config / "config").mkdir(exist_ok=True)
        config = ConfigFile(install.root_config / "config" / "config.toml", install.order)
        config.write(config.wanted())

    def release(self) -> None:
        """Stops the agent and ends read-only mode. Removes any files that the agent's user could have planted for root."""
        install = self._install
        order = install.order
        self._stop()
        if not install.is_read_only():
            return
        self.save_settings()
        arguments = (str(install.home), str(install.root_config), order["mesh"], order["name"])
        result = install.python(
            order["version"],
            "tui.deploy.reclaim_home",
            *arguments,
            as_root=True,
            input=order.get("trusted", "").encode(),
            timeout=RECLAIM_TIMEOUT_S,
        )
        if result.returncode:
            raise InstallError(last_message(result.stderr) or f"checking its files: exit {result.returncode}")
        for notice in json.loads(result.stdout):
            respond(step=notice)
        remove_shared_folders()
        os.sync()
        install.read_only_mark.unlink(missing_ok=True)
        self._service.set_drop_in("")
        shutil.rmtree(install.root_config)


def save_checksums(state: Path, copy: Path) -> None:
    """Saves the checksums of the state files that only a root agent uses in `copy`, a folder private to root."""
    write_atomically(copy / STATE_CHECKSUMS, json.dumps(_checksums(state)))


def unchanged_state(state: Path, copy: Path) -> set[Path]:
    """Returns the state files that haven't changed since `save_checksums`."""
    saved = read_json(copy / STATE_CHECKSUMS, dict) or {}
    return {Path(name) for name, checksum in _checksums(state).items() if saved.get(name) == checksum}


def _checksums(state: Path) -> dict[str, str]:
    checksums = {}
    for pattern in ROOTS_STATE:
        for path in filter(Path.is_file, state.glob(pattern)):
            with path.open("rb") as file:
                checksums[str(path)] = hashlib.file_digest(file, "sha256").hexdigest()
    return checksums
