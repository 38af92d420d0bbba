"""Keeps an agent running on a host: by systemd, or by a shell loop for a user without a service manager.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

import contextlib
import errno
import json
import os
import re
import shlex
import shutil
import signal
import stat
import subprocess
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

UNIT = "quarterdeck.service"
HOST_DROP_IN = f"{UNIT}.d/host.conf"
READ_ONLY_DROP_IN = f"{UNIT}.d/50-read-only.conf"
"""Sorts before the `override.conf` of `systemctl edit`, so that an admin can adjust the sandbox."""
FILE_MAX_BYTES = 16 * 2**20
GUARD = "quarterdeck-trial.service"
"""Name of the one-shot unit that restores the previous version if the host reboots during an upgrade."""
LOOP = re.compile(r"^export (.*)\nuntil (.*); do sleep (\S+); done$", re.MULTILINE)
STOP_TIMEOUT_S = 75.0
"""Timeout for stopping an agent, which first gives its daemons their grace period and then leaves the mesh."""


def run_command(argv: list[str], **options: Any) -> Any:
    """Runs a command and returns its CompletedProcess, with text output. A missing program or a timeout gives exit 127."""
    data = options.pop("input", b"")
    try:
        done = subprocess.run(argv, input=data, capture_output=True, **{"timeout": 30.0, **options})
    except subprocess.TimeoutExpired as error:
        reason = f"timed out after {error.timeout:.0f} seconds"
        return subprocess.CompletedProcess(argv, 127, "", f"{argv[0]}: {reason}")
    except OSError as error:
        return subprocess.CompletedProcess(argv, 127, "", f"{argv[0]}: {error}")
    stdout = done.stdout.decode(errors="backslashreplace")
    stderr = done.stderr.decode(errors="backslashreplace")
    return subprocess.CompletedProcess(argv, done.returncode, stdout, stderr)


def read_bytes(path: Path) -> bytes:
    """Returns a small file's content. Raises OSError for a pipe or a device, which could block or never end."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise OSError(errno.EINVAL, "not a regular file", str(path))
        return file.read(FILE_MAX_BYTES)


def read_text(path: Path) -> str:
    """Returns a file's text; an empty string if the file is missing or unreadable."""
    try:
        return read_bytes(path).decode(errors="backslashreplace")
    except OSError:
        return ""


def read_json(path: Path, kind: type[T]) -> T | None:
    """Returns a file's JSON content, or None if the file is unreadable or not JSON. `kind` is only for type checking."""
    try:
        found: T = json.loads(read_bytes(path))
        return found
    except (OSError, ValueError):
        return None


def write_atomically(path: Path, text: str) -> None:
    """Writes a file atomically, preserving the mode of an existing file."""
    new = path.with_name(path.name + ".new")
    new.unlink(missing_ok=True)
    with new.open("x", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    if path.exists():
        shutil.copymode(path, new)
    new.replace(path)


class Systemd:
    """Controls the agent's service through systemd: either the system manager or the login user's manager."""

    def __init__(self, units: Path, user: bool) -> None:
        self.unit = units / UNIT
        self._user = user
        self.log_command = "journalctl --user -u quarterdeck" if user else "journalctl -u quarterdeck"

    def _control(self, *argv: str, timeout: float = 30.0) -> Any:
        return run_command(["systemctl", *(["--user"] if self._user else []), *argv], timeout=timeout)

    def install(self, text: str) -> None:
        """Writes the agent's unit file if it has changed. The new unit takes effect at the next start."""
        if not self.unit.exists() or self.unit.read_bytes() != text.encode():
            self.unit.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(self.unit, text)
            self._control("daemon-reload")

    def installed(self) -> str:
        """Returns the text of the agent's unit file; empty if there is none."""
        return read_text(self.unit)

    def drop_in(self) -> str:
        """Returns the text of the drop-in that makes the agent read-only; empty if there is none."""
        return read_text(self.unit.parent / READ_ONLY_DROP_IN)

    def set_drop_in(self, text: str) -> None:
        """Writes the drop-in that makes the agent read-only at its next start. An empty text deletes the drop-in."""
        file = self.unit.parent / READ_ONLY_DROP_IN
        if not text:
            _remove_drop_in(file)
        elif text != self.drop_in():
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(file, text)
        self._control("daemon-reload")

    def restrict_to_host(self, names: Iterable[str]) -> None:
        """Restricts the agent's unit to a host with one of the given hostnames or machine ids.

        Otherwise every host that shares the user's home folder would start the agent when the user logs in.
        """
        file = self.unit.parent / HOST_DROP_IN
        text = "[Unit]\n" + "".join(f"ConditionHost=|{name}\n" for name in names if name)
        if read_text(file) != text:
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(file, text)
            self._control("daemon-reload")

    def restart(self) -> str:
        """Enables the agent at boot and restarts it, without waiting. Returns a warning if it can't be enabled."""
        enabled = self._control("enable", UNIT)
        self._control("--no-block", "restart", UNIT)
        if enabled.returncode == 0:
            return ""
        reason = " ".join(enabled.stderr.split())
        return f"the agent may not start at boot: {reason}; run `{shlex.join(enabled.args)}` there"

    def kill(self) -> None:
        """Kills only the agent's main process. Unlike a graceful shutdown, this leaves its daemons running."""
        self._control("kill", "--kill-who=main", "--signal=SIGKILL", UNIT)

    def stop(self) -> None:
        self._control("disable", "--now", UNIT, timeout=STOP_TIMEOUT_S)

    def pause(self) -> bool:
        """Stops the agent, but leaves it enabled at boot. Returns False if the agent doesn't stop."""
        return bool(self._control("stop", UNIT, timeout=STOP_TIMEOUT_S).returncode == 0)

    def remove(self) -> None:
        """Kills all processes of the agent's service and deletes its unit files."""
        self._control("kill", "--kill-who=all", "--signal=SIGKILL", UNIT)
        self.set_boot_rollback(None, Path())
        for name in (HOST_DROP_IN, READ_ONLY_DROP_IN):
            _remove_drop_in(self.unit.parent / name)
        if self.unit.exists():
            self.unit.unlink()
            self._control("daemon-reload")
            self._control("reset-failed", UNIT)

    def set_boot_rollback(self, version: str | None, current: Path) -> None:
        """Installs a unit that points the symlink `current` back to `version` if the host reboots during an upgrade.

        With `version` None, removes that unit.
        """
        wants = "default.target.wants" if self._user else "multi-user.target.wants"
        unit = self.unit.with_name(GUARD)
        link = self.unit.parent / wants / GUARD
        if version is None:
            for path in (link, unit):
                if path.is_symlink() or path.exists():
                    path.unlink()
            return
        escaped = str(current).replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
        rollback = f'/bin/ln -sfn versions/{version} "{escaped}"'
        write_atomically(unit, f"[Unit]\nBefore={UNIT}\n\n[Service]\nType=oneshot\nExecStart={rollback}\n")
        link.parent.mkdir(parents=True, exist_ok=True)
        if not link.is_symlink():
            link.symlink_to(unit)

    def last_lines(self) -> list[str]:
        """Returns the end of the agent's log."""
        scope = ["--user"] if self._user else []
        result = run_command(["journalctl", *scope, "-u", UNIT, "-o", "cat", "-n", "40", "--no-pager"])
        return list(result.stdout.splitlines())


def _remove_drop_in(file: Path) -> None:
    file.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # the admin's own drop-ins stay
        file.parent.rmdir()


class Loop:
    """Runs the agent in a shell loop that restarts it on failure, for users without systemd. Doesn't start at boot."""

    def __init__(self, code: Path) -> None:
        self.unit = code / "keep"
        self._log = code / "agent.log"
        self.log_command = f"tail {shlex.quote(str(self._log))}"

    def install(self, text: str) -> None:
        """Writes the loop script, with the environment, command and restart delay of the systemd unit `text`."""
        environment = shlex.join(unit_setting(text, "Environment"))
        command = shlex.join(unit_setting(text, "ExecStart"))
        (pause,) = unit_setting(text, "RestartSec")
        script = f"#!/bin/sh\nexport {environment}\nuntil {command}; do sleep {pause}; done\n"
        if not self.unit.exists() or self.unit.read_bytes() != script.encode():
            write_atomically(self.unit, script)

    def installed(self) -> str:
        """Converts the installed loop script back to systemd unit settings. Returns an empty string without a script."""
        found = LOOP.search(read_text(self.unit).replace("%", "%%"))
        if found is None:
            return ""
        program, *arguments = shlex.split(found[2])
        command = shlex.join([program, *(word.replace("$", "$$") for word in arguments)])
        return f"Environment={found[1]}\nExecStart={command}\nRestartSec={found[3]}\n"

    def drop_in(self) -> str:
        """Returns an empty string, because only a system service can be read-only."""
        return ""

    def set_drop_in(self, text: str) -> None:
        """Does nothing, because only a system service can be read-only."""

    def restrict_to_host(self, names: Iterable[str]) -> None:
        """Does nothing, because the shell loop never starts automatically on another host."""

    def restart(self) -> str:
        """Restarts the shell loop. Unlike `Systemd.restart`, never returns a warning."""
        self.stop()
        with self._log.open("ab") as log:
            subprocess.Popen(
                ["/bin/sh", str(self.unit)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        return ""

    def kill(self) -> None:
        _signal(signal.SIGKILL, *self._loops(), *self._agents())

    def stop(self) -> None:
        """Stops the agent gracefully and waits for its exit. Kills the shell loop first, which could restart the agent."""
        agents = self._agents()
        _signal(signal.SIGKILL, *self._loops())
        _signal(signal.SIGTERM, *agents)
        deadline = time.monotonic() + STOP_TIMEOUT_S
        while any(Path(f"/proc/{pid}").exists() for pid in agents) and time.monotonic() < deadline:
            time.sleep(0.1)

    def remove(self) -> None:
        self.kill()

    def set_boot_rollback(self, version: str | None, current: Path) -> None:
        """Does nothing, because the shell loop doesn't start at boot."""

    def last_lines(self) -> list[str]:
        try:
            return self._log.read_bytes().decode(errors="backslashreplace").splitlines()[-40:]
        except OSError:
            return []

    def _loops(self) -> list[int]:
        return [pid for pid, argv in processes() if argv[:2] == ["/bin/sh", str(self.unit)]]

    def _agents(self) -> list[int]:
        program = str(self.unit.with_name("current") / "bin" / "qd-agent")
        return [pid for pid, argv in processes() if argv[1:2] == [program]]


def unit_setting(text: str, key: str) -> list[str]:
    """Returns a setting of a systemd unit, unescaped and split into arguments; empty if missing or malformed."""
    value = dict(line.split("=", 1) for line in text.splitlines() if "=" in line).get(key, "")
    try:
        first, *rest = (word.replace("%%", "%") for word in shlex.split(value))
    except ValueError:
        return []
    return [first, *(word.replace("$$", "$") if key == "ExecStart" else word for word in rest)]


def processes() -> Iterator[tuple[int, list[str]]]:
    """Yields the pid and argv of every process on this host."""
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            yield int(folder.name), os.fsdecode((folder / "cmdline").read_bytes()).split("\0")
        except OSError:
            continue


def _signal(number: int, *pids: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
