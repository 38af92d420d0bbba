"""The installer: the part of `qd deploy` that runs on the host, in the system's Python or a previously uploaded one.

The code arrives over ssh, so it uses only the standard library and the modules of `ssh_login.SENT`. That Python can be as
old as `host_scripts.INSTALLER_PYTHON`.

The first line on stdin is the order, a JSON request, followed by its payload. Lines on stdout that begin with MARK
are responses: progress or the result. Every order is idempotent.
"""

import contextlib
import errno
import fcntl
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, TypedDict

from tui.deploy.installer.agent_service import read_json, write_atomically
from tui.deploy.installer.agent_user import remove_user
from tui.deploy.installer.host_command import (
    CRON_FOLDER,
    jobs_with_heartbeat,
    link_command,
    make_group,
    remove_group,
    unlink_command,
    write_launcher,
)
from tui.deploy.installer.host_config import setting
from tui.deploy.installer.host_facts import Installed, NodeRow, other_agents
from tui.deploy.installer.host_order import NOEXEC, InstallError, Order, last_message, respond
from tui.deploy.installer.installation import Installation
from tui.deploy.installer.mode_switch import ModeSwitch
from tui.deploy.installer.needrestart import exempt_agent, remove_exemption
from tui.deploy.installer.node_rename import rename_node
from tui.deploy.installer.user_limits import UserLimits, read_user_limits
from tui.deploy.installer.version_files import add_version, make_room
from tui.deploy.installer.version_trial import UPGRADE_TIMEOUT_S, VersionTrial

LOCK_TIMEOUT_S = 120.0
"""Maximum wait for a concurrent deployment to the same host to finish."""


class Outcome(TypedDict, total=False):
    """The result of starting a version: the node's status in `done`, or an error message in `failed`."""

    attempt: str
    done: NodeRow
    failed: str


def failure_outcome(error: Exception) -> Outcome:
    if isinstance(error, InstallError):
        return {"failed": str(error)}
    return {"failed": f"{type(error).__name__}: {error}"}


def main() -> None:
    runtime_folder = f"/run/user/{os.getuid()}"
    if Path(runtime_folder).is_dir():
        os.environ.setdefault("XDG_RUNTIME_DIR", runtime_folder)
    if os.getuid() == 0:
        # Root's umask may keep other users from running the code. Keys have their own private folder.
        os.umask(0o022)
    order = json.loads(sys.stdin.buffer.readline())
    try:
        done = getattr(Orders(order), order["do"])(sys.stdin.buffer)
    except InstallError as error:
        respond(failed=str(error))
    except EOFError as error:
        respond(failed=f"the upload is incomplete: {error}")
    except OSError as error:
        respond(failed=os_error_text(error, order["code"]))
    else:
        respond(done=done)


def os_error_text(error: OSError, code: str) -> str:
    """Formats an OSError with its path, and with advice for a full or read-only disk. `code` is the agent's code folder."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return f"{code}: {error.strerror}; free up space there"
    if error.errno == errno.EROFS:
        return f"{error.filename or code}: {error.strerror}; unless `dmesg` shows disk errors, remount it read-write"
    return f"{error.filename}: {error.strerror}" if error.filename else str(error)


class Orders:
    """The installer's request handlers. `order["do"]` names the method, which gets the payload stream as its argument."""

    def __init__(self, order: Order) -> None:
        self.order = order
        self.install = Installation(order)
        self.trial = VersionTrial(self.install)
        self.mode = ModeSwitch(self.install)

    @contextlib.contextmanager
    def _locked(self, *, recover: bool = False) -> Iterator[None]:
        """Holds the lock that allows one deployment at a time. Raises InstallError if another host owns the installation.

        On a read-only host, first repairs an incomplete setup, unless this is a dry run. The data folder may be
        unreadable otherwise. With `recover`, also rolls back an interrupted upgrade.
        """
        install = self.install
        if not install.code.is_dir():
            yield
            return
        with (install.code / ".lock").open("a") as lock:
            _wait_for_lock(lock)
            install.check_home_owner()
            if install.is_read_only():
                if self.order.get("dry_run"):
                    self.mode.check_read_only()
                else:
                    self.mode.complete_read_only()
            if recover and install.trial_file.exists():
                respond(step="rolling back to the previous version, because the last upgrade was interrupted")
                self.trial.roll_back()
            yield

    def stand(self, _: Any) -> Installed:
        """Returns the state of the installation, after waiting for any concurrent deployment."""
        install = self.install
        with self._locked():
            record = install.record()
            mesh = record["mesh"] if record else ""
            config, is_configured = self._read_config()
            return {
                "there": install.code.is_dir() or record is not None,
                "record": record,
                "version": install.version(),
                "row": install.row(record) if record else None,
                "trial": install.trial_file.exists(),
                "meshes": install.meshes(),
                "blank": install.is_blank(),
                "foreign": install.has_foreign_unit(),
                "copy": bool(install.copy_marks()),
                "bind": setting(config, "bind"),
                "metrics": setting(config, "metrics"),
                "configured": is_configured,
                "damaged": install.damaged(),
                "libraries": install.libraries()[0],
                "others": other_agents(install.code),
                "operators": install.operator_files(mesh),
                "node_key": install.node_key(record) if record else "",
                "read_only": install.is_read_only(),
                "drop_in": install.service.drop_in(),
                "conversion_obstacle": install.conversion_obstacle(),
                "drained": install.drained_file.exists(),
            }

    def _read_config(self) -> tuple[str, bool]:
        """Returns the text of config.toml, and True if the file needs no change."""
        config = self.install.config
        try:
            return config.read(), config.read() == config.wanted()
        except (OSError, InstallError):
            if not self.install.is_read_only():
                raise
            # A file of the agent's user must not prevent the agent's removal or its return to root.
            return "", False

    def user_limits(self, _: Any) -> UserLimits:
        """Returns the restrictions that a read-only agent would have on this host, such as hidden processes."""
        return read_user_limits()

    def put(self, payload: IO[bytes]) -> None:
        """Unpacks the uploaded version next to the installed versions, without starting it."""
        install = self.install
        versions = install.code / "versions"
        versions.mkdir(parents=True, exist_ok=True)
        if os.getuid() == 0:
            for folder in (install.code, versions):
                folder.chmod(0o755)  # they may exist already, with the mode that root's umask gave them
        if os.statvfs(versions).f_flag & os.ST_NOEXEC:
            raise InstallError(f"{install.code}: {NOEXEC}")
        with self._locked(recover=True):
            install.claim()
            add_version(install, payload)

    def check_bind(self, _: Any) -> None:
        """Raises InstallError if no address of this host matches the requested `bind` setting."""
        result = self.install.python(self.order["version"], "tui.deploy.bind_check", str(self.order["bind"]))
        if result.stdout:
            raise InstallError(result.stdout)

    def damaged_keys(self, _: Any) -> list[str]:
        """Returns the missing or damaged key files; an empty list if the version being deployed can't check them."""
        result = self.install.python(
            self.order["version"], "tui.deploy.key_check", str(self.install.home), self.order["mesh"]
        )
        return [] if result.returncode else list(json.loads(result.stdout))

    def node_key(self, payload: IO[bytes]) -> str:
        """Returns the node's public key in hexadecimal. Creates a key if the host has none, or the mesh has removed it."""
        request = payload.readline()
        with self._locked(recover=True):
            return self._join_step("key", self.order["name"], request)

    def join(self, payload: IO[bytes]) -> None:
        """Stores a mesh's keys and access records, and replaces damaged keys."""
        install = self.install
        bundle = payload.readline()  # The keys arrive on stdin, to stay out of process lists.
        with self._locked(recover=True):
            replaced = {Path(path) for path in self.order.get("damaged", ())}
            replaces_key = self.order.get("replaces_key", False)
            if replaces_key:
                replaced.add(install.mesh_key_file(self.order["mesh"]))
            # The agent may have a thief as a member, and would pass the new key on. The genesis is read only at the start.
            needs_restart = replaces_key or any(path.name == "genesis_operators" for path in replaced)
            if needs_restart and install.run_file():
                with self._agent_stopped():
                    self._store_keys(bundle, replaced)
            else:
                self._store_keys(bundle, replaced)

    @contextlib.contextmanager
    def _agent_stopped(self) -> Iterator[None]:
        """Stops the agent, and starts it again afterwards. Raises InstallError if the agent doesn't stop or start."""
        install = self.install
        respond(step="restarting the agent with the new keys")
        install.service.stop()
        try:
            if install.run_file():
                raise InstallError("the agent didn't stop, so its keys weren't replaced")
            yield
        finally:
            self.trial.restart()
        if self.trial.wait_until_up(UPGRADE_TIMEOUT_S, install.record() or {}) is None:
            raise InstallError(f"the agent didn't start with the new keys{install.last_logged_error()}")

    def _store_keys(self, bundle: bytes, replaced: set[Path]) -> None:
        """Stores a `JoinBundle`. The `replaced` files are moved aside, and restored unless new ones were written."""
        with self.install.as_owner():
            backups = {path: path.rename(f"{path}.former") for path in replaced if path.exists()}
        try:
            self._join_step("store", self.order.get("node", ""), bundle)
        finally:
            with self.install.as_owner():
                for path, backup in backups.items():
                    if path.exists():
                        backup.unlink()
                    else:
                        backup.rename(path)

    def _join_step(self, step: str, node: str, request: bytes) -> str:
        """Runs a step of `tui.deploy.join_host`, and returns its output."""
        install = self.install
        install.home.mkdir(mode=0o700, parents=True, exist_ok=True)
        arguments = (step, str(install.home), self.order["mesh"], node)
        result = install.python(
            self.order["version"], "tui.deploy.join_host", *arguments, input=request, timeout=60
        )
        if result.returncode:
            raise InstallError(last_message(result.stderr) or f"storing the keys: exit {result.returncode}")
        return str(result.stdout)

    def run(self, _: Any) -> NodeRow:
        """Starts the requested version, and rolls back if the node isn't alive in time or fails its self-test.

        The work runs in a detached child process, which survives a lost ssh connection.
        """
        reading, writing = os.pipe()
        child = os.fork()
        if child == 0:
            os.close(reading)
            os.setsid()
            for number in (signal.SIGHUP, signal.SIGPIPE, signal.SIGTERM):
                signal.signal(number, signal.SIG_IGN)
            try:
                with self._locked(recover=True):
                    outcome = self.run_once()
            except Exception as error:  # The installer has no log: the operator gets every error.
                outcome = failure_outcome(error)
            with contextlib.suppress(OSError):
                os.write(writing, json.dumps(outcome).encode())
            os._exit(0)
        os.close(writing)
        with os.fdopen(reading, "rb") as file:
            response = json.loads(file.read() or b'{"failed": "the trial was killed"}')
        os.waitpid(child, 0)
        if "failed" in response:
            raise InstallError(response["failed"])
        done: NodeRow = response["done"]
        return done

    def run_once(self) -> Outcome:
        """Starts the requested version, and stores the outcome in a file.

        If the same request is repeated after a lost ssh connection, returns the stored outcome without starting again.
        """
        file = self.install.code / "last-run.json"
        attempt = self.order.get("attempt", "")
        if attempt:
            outcome = read_json(file, Outcome) or {}
            if outcome.get("attempt") == attempt:
                return outcome
        try:
            try:
                outcome = {"done": self._configure_and_start()}
            finally:
                make_room(self.install)
        except Exception as error:  # The installer has no log: the operator gets every error.
            outcome = failure_outcome(error)
        with contextlib.suppress(OSError, InstallError):
            write_atomically(file, json.dumps({**outcome, "attempt": attempt}) + "\n")
        return outcome

    def _configure_and_start(self) -> NodeRow:
        """Starts the requested version in the requested mode.

        If the mode changes too, the upgrade happens while the agent runs as root, because all versions support that.
        """
        install = self.install
        has_run = install.has_run()
        wants_read_only = self.order.get("read_only")
        if wants_read_only is False and install.is_read_only():
            if has_run:
                self.mode.to_root()
            else:
                self.mode.release()

        previous_config = install.config.read()
        install.config.write(install.config.wanted())
        self._integrate_with_host()
        with install.as_owner():
            for mark in install.copy_marks():
                mark.unlink()  # The agent checks again whether another node has its key.
        becomes_read_only = wants_read_only and not install.is_read_only()
        if has_run:
            row = self.trial.upgrade_or_roll_back(previous_config)
            if becomes_read_only:
                row = self.mode.to_read_only()
        else:
            if becomes_read_only:
                self.mode.confine()
            row = self.trial.start_first_version()
        if install.is_read_only():
            self.mode.save_settings()
        return row

    def rename(self, _: Any) -> NodeRow:
        """Restarts the agent under the requested name, even if the ssh connection is lost meanwhile."""
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        with self._locked():
            return rename_node(self.install)

    def self_test(self, _: Any) -> None:
        """Verifies that the running agent can start a program. Raises InstallError otherwise."""
        with self._locked():
            reason = self.trial.self_test_failure(self.install.record() or {})
            if reason:
                raise InstallError(reason)

    def leave(self, _: Any) -> None:
        """Sets whether a drain keeps the host's own services running, even if the spec has adopted them.

        Creates the marker file `adoption.LEAVING_FILE` if the request's `leaves` is true, and otherwise removes it.
        """
        record = self.install.record() or {}
        folder = self.install.home / "state" / str(record.get("mesh")) / str(record.get("name"))
        with self.install.as_owner():
            (folder / "leaving").unlink(missing_ok=True)
            if self.order["leaves"] and folder.is_dir():
                (folder / "leaving").touch()

    def mark_drained(self, payload: IO[bytes]) -> None:
        """Calls `leave`, and also records whether the node is drained in order to become read-only."""
        self.leave(payload)
        if self.order["leaves"]:
            self.install.drained_file.touch()
        else:
            self.install.drained_file.unlink(missing_ok=True)

    def remove(self, _: Any) -> dict[str, bool]:
        """Stops the service and removes unit, code, state and keys."""
        install = self.install
        if install.has_foreign_unit():
            raise InstallError(f"{install.service.unit}: not written by qd deploy; delete it manually")
        if not install.code.is_dir() and not install.service.unit.exists():
            return {"there": False}
        with self._locked():
            respond(step="stopping the agent")
            install.service.stop()
            install.service.remove()
            self._remove_command()
            respond(step="deleting code, state and keys")
            # The home goes before its user, whose id the next new user may get. `rmtree` follows no links.
            if install.home.is_dir():
                shutil.rmtree(install.home)
            if not self.order["user"]:
                remove_user(install.code)
                remove_group(install.code)
                remove_exemption()
            if install.code.is_dir():
                shutil.rmtree(install.code)
            units = install.service.unit.parent
            for folder in (units / "default.target.wants", units, install.commands, install.code):
                remove_empty_parents(folder, Path(self.order["folder"]))
        return {"there": True}

    def _remove_command(self) -> None:
        """Removes `qd` from the PATH. If scheduled jobs call `qd heartbeat`, leaves a wrapper so that they keep running."""
        install = self.install
        user = self.order["user"]
        jobs = jobs_with_heartbeat(Path(self.order["folder"] if user else "/"), user)
        folders = [install.commands] if user else [install.commands, CRON_FOLDER]
        for folder in folders:
            unlink_command(install.code, folder)
            if jobs:
                with contextlib.suppress(OSError):
                    write_launcher(install.code, folder)
        if jobs:
            kept = " and ".join(str(folder / "qd") for folder in folders)
            respond(
                step=f"kept a small script as {kept}, so that the jobs with `qd heartbeat` in {', '.join(jobs)} keep running"
            )

    def _integrate_with_host(self) -> None:
        """Installs the `qd` command, and exempts a system service from needrestart.

        A failure is only a warning, since the agent runs regardless.
        """
        is_system_service = not self.order["user"]
        try:
            link_command(self.install.code, self.install.commands)
            if is_system_service:
                make_group(self.install.code)
                write_launcher(self.install.code, CRON_FOLDER)
        except OSError as error:
            respond(step=f"qd is not on the PATH there: {error.strerror}")
        if is_system_service:
            try:
                exempt_agent()
            except OSError as error:
                cause = f"{error.filename}: {error.strerror}"
                respond(step=f"needrestart may restart the agent and its daemons: {cause}")


def _wait_for_lock(lock: IO[str]) -> None:
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    has_reported = False
    while True:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except OSError:
            if time.monotonic() > deadline:
                raise InstallError("another deploy of this host is running; try again later") from None
            if not has_reported:
                respond(step="waiting for another deploy of this host")
            has_reported = True
            time.sleep(0.2)


def remove_empty_parents(folder: Path, top: Path) -> None:
    """Removes `folder` and its parents as long as they are empty and below `top`."""
    while top in folder.parents:
        try:
            folder.rmdir()
        except FileNotFoundError:
            pass
        except OSError:
            return
        folder = folder.parent
