"""One multiplexed connection to a host, through the system's ssh and the operator's ssh configuration."""

import asyncio
import contextlib
import gzip
import json
import logging
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError
from discovery.text import clean
from tui.client.ssh.openssh import (
    FOREGROUND,
    UNATTENDED,
    escape_percent,
    jump_options,
    option_args,
    ssh_settings,
)
from tui.client.ssh.ssh_failure import (
    ERROR_TEXT_MAX,
    LOST,
    SshFailure,
    changed_host_key,
    last_line,
    reject_changed_key_options,
    ssh_failure,
)
from tui.deploy.installer.host_order import MARK
from tui.deploy.ssh.login_key import LoginKey, find_login_key, without_debug
from tui.deploy.ssh.sudo import PasswordDialog, Sudo

logger = logging.getLogger(__name__)

DESTINATION = re.compile(r"(?:([^@\s-][^@\s]*)@)?([^@\s-][^@\s]*)")
NEEDS_USER = re.compile("Confirm user presence|https?://")
"""Matches a request to touch a hardware key, or to open a login link as with Tailscale SSH."""
SHOWN_LINES_MAX = 30
CHUNK = 256 * 1024
LOGIN_POLL_INTERVAL_S = 0.05
LOGIN_TIMEOUT_S = 120.0
"""Timeout for an ssh login, including the time to touch a hardware key."""
START_TIMEOUT_S = 60.0
"""Maximum wait for a remote command to confirm that it has started."""
SESSION_EXIT_TIMEOUT_S = 2.0
"""Maximum wait for an ssh session to exit after its result. Some hosts allow only one session at a time."""
CLOSE_TIMEOUT_S = 5.0
SSH_FAILED = 255
"""Exit status with which ssh reports its own failure, as opposed to the remote command's."""
NETWORK_CAUSES = ("dropped", "unreachable")
CUT_SHORT = "the remote command exited without a result; it is safe to run the command again"
RECONNECT_TIMEOUT_S = 90.0
"""Timeout for reconnecting through agents that proxy ssh. Covers the two restarts of a failed upgrade."""
RECONNECT_INTERVAL_S = 1.0
RETRY_PAUSES_S = (0.5, 1.0, 3.0)
"""Pauses before each login retry after sshd has dropped the connection."""

type Payload = bytes | list[Path]
"""The data that follows a request: bytes, or the content of files."""


class HostError(QuarterdeckError):
    """A deployment step failed on a host. The flags `unreachable` and `login` mean no response and failed authentication."""

    def __init__(self, text: str, *, unreachable: bool = False, login: bool = False) -> None:
        super().__init__(text)
        self.unreachable = unreachable
        self.login = login


class ConnectionLost(HostError):
    """Raised when an established ssh connection is lost."""

    def __init__(self) -> None:
        super().__init__(LOST, unreachable=True)


class PasswordRefused(HostError):
    """Raised when sudo rejects the password, which it shows by prompting again."""


def destination(text: str) -> str:
    """Validates and returns `[USER@]HOST`. Raises LocalError for anything that ssh could mistake for an option."""
    if not DESTINATION.fullmatch(text) or not text.isprintable():
        raise LocalError(f"{clean(text)[:80]!r}: not a host; write it as HOST or USER@HOST, as for ssh")
    return text


GREETING = "begin"
"""Key of the line that a remote command prints when it starts. No input is sent before that line, because a shell
startup file or a forced command could consume the input."""
OTHER_PROGRAM = (
    "the login runs a different program than requested; check for a forced command in authorized_keys or sshd_config, "
    "and for a shell startup file, such as ~/.bashrc, that reads input or starts a program"
)
NO_DD = "dd is missing there; install coreutils"
SUDO_FAILED = "sudo ran nothing there; log in as root, or as a user who may run all commands with sudo"
CLOSED_LOGINS = (
    ("assword change required", "log in there once with ssh, and set a new one"),
    ("account is currently not available", "this user has no login shell; log in as another one"),
    ("allows sftp connections only", "log in as another user"),
)
"""Pairs of (error text, suggested fix) for accounts that can log in but can't run commands."""
SENT = (
    *("discovery.errors", "discovery.text", "agent.text.textfiles"),
    *("agent.system.files.folder_owner", "agent.system.files.mounts"),
    *(
        f"tui.deploy.installer.{name}"
        for name in (
            *("agent_service", "host_command", "host_facts", "needrestart", "host_order", "host_config"),
            *("installation", "version_files", "version_trial", "agent_user", "mode_switch", "user_limits"),
            *("node_rename", "on_host"),
        )
    ),
)
"""The installer's modules, which are sent to the host. Each imports only the standard library and earlier entries."""
LOADER = """\
import sys, types
for name, size in {modules}:
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(sys.stdin.buffer.read(size), name, "exec"), module.__dict__)
module.main()
"""


@cache
def _program() -> tuple[int, bytes]:
    """Returns (size of the loader, bytes to send to a host). The bytes are a loader script and the installer's modules."""
    texts = {name: Path(str(import_module(name).__file__)).read_bytes() for name in SENT}
    loader = LOADER.format(modules=[(name, len(text)) for name, text in texts.items()]).encode()
    return len(loader), loader + b"".join(texts.values())


class Ssh:
    """A multiplexed ssh connection to one host. Calls `say` with each progress message."""

    def __init__(self, to: str, options: Sequence[str], folder: Path, say: Callable[[str], None]) -> None:
        self._to = to
        self._socket = folder / "s"
        self._log = folder / "log"
        self._options = (*options, *UNATTENDED)
        self._socket_argv = ["-S", escape_percent(str(self._socket))]
        self._session_argv = ["ssh", "-F", "/dev/null", *self._socket_argv, "-o", "ProxyCommand=false"]
        """The ssh argv for a session on the control socket. Ignores ssh_config, and fails if the master is gone."""
        self._master: asyncio.subprocess.Process | None = None
        self._say = say
        self._shown: set[str] = set()
        self.sudo = Sudo()
        self.has_proxy = False
        """True if ssh uses a ProxyCommand. The proxy may be `qd connect`, which disconnects when an agent restarts."""

    async def open(self, retry_lock: asyncio.Lock, detour: Sequence[str] = ()) -> None:
        """Logs in to the host, or raises HostError.

        Dropped connections are retried one at a time under `retry_lock`, because parallel logins may have overloaded
        a jump host. `detour` has ssh options that tunnel through the mesh, for a host that isn't directly reachable.
        """
        failure = await self._try_login()
        for pause_s in RETRY_PAUSES_S:
            if failure is None or failure.cause != "dropped":
                break
            logger.debug("%s: connection dropped; retrying in %g s", self._to, pause_s)
            await asyncio.sleep(pause_s)
            async with retry_lock:
                failure = await self._try_login()
        if failure is not None and failure.cause == "unreachable" and detour:
            self._say("no direct connection; trying through the mesh")
            self._options = (*detour, *self._options)
            detour_failure = await self._try_login()
            # If the detour can't reach the host either, report the error of the direct attempt.
            if detour_failure is None or detour_failure.cause not in NETWORK_CAUSES:
                failure = detour_failure
        if failure is not None:
            logger.debug("%s: ssh login failed: %s", self._to, failure.cause)
            unreachable = failure.cause in NETWORK_CAUSES
            raise HostError(failure.text, unreachable=unreachable, login=failure.cause == "denied")

    async def reopen(self) -> None:
        """Reconnects as soon as the host is reachable again. Raises ConnectionLost after RECONNECT_TIMEOUT_S."""
        self._say("the connection closed, as expected when a relaying agent restarts; logging in again")
        deadline = time.monotonic() + RECONNECT_TIMEOUT_S
        while True:
            await self.close()
            self._socket.unlink(missing_ok=True)
            failure = await self._try_login()
            if failure is None:
                return
            if failure.cause in ("denied", "host_key"):
                raise HostError(failure.text, login=failure.cause == "denied")
            if time.monotonic() > deadline:
                raise ConnectionLost()
            await asyncio.sleep(RECONNECT_INTERVAL_S)

    async def _try_login(self) -> SshFailure | None:
        """Starts the ssh master process and waits for the login. Returns the failure, or None on success."""
        self._log.unlink(missing_ok=True)
        # The log names the key that was used. The host's banner and a jump host's log go to another file.
        logged = ["-v", "-E", str(self._log), "-o", "FingerprintHash=sha256"]
        shared = [*self._socket_argv, "-o", "ControlMaster=yes", "-o", "ControlPersist=no"]
        settings = await asyncio.to_thread(ssh_settings, self._to, self._options)
        jump = settings.get("proxyjump", "")
        self.has_proxy = "proxycommand" in settings
        strict = reject_changed_key_options(settings.get("stricthostkeychecking", ""))
        through = await asyncio.to_thread(jump_options, jump, ["LogLevel=VERBOSE"]) if jump else ()
        overrides = option_args(("ClearAllForwardings=yes", *FOREGROUND, *strict, *through))
        ssh = ["ssh", *logged, *shared, *overrides, *option_args(self._options), "-N", "--", self._to]
        wrapper = [sys.executable, "-P", "-m", "tui.deploy.ssh.ssh_process", str(self._log.parent)]
        logger.debug("%s: ssh login, jump host=%s, proxy=%s", self._to, bool(jump), self.has_proxy)
        stderr_file = self._log.with_name("said")
        with stderr_file.open("wb") as file:
            self._master = master = await _spawn(
                [*wrapper, *ssh], stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        return await self._wait_for_login(master, stderr_file, jump)

    async def _wait_for_login(
        self, master: asyncio.subprocess.Process, stderr_file: Path, jump: str
    ) -> SshFailure | None:
        """Waits for ssh's control socket, and shows the host's banner. Returns the failure, or None on success."""
        deadline = time.monotonic() + LOGIN_TIMEOUT_S
        while True:
            is_logged_in = self._socket.exists()
            ended = master.returncode is not None
            stderr = without_debug(_text(stderr_file))
            # A proxy also prints its errors and its log there.
            self._show_banner(stderr, only_requests=self.has_proxy or bool(jump))
            if is_logged_in:
                break
            if ended:
                return ssh_failure(without_debug(_text(self._log)), stderr, jump)
            if time.monotonic() > deadline:
                advice = "check that your own `ssh` reaches it"
                return SshFailure("unreachable", f"no login within {LOGIN_TIMEOUT_S:g} s; {advice}")
            await asyncio.sleep(LOGIN_POLL_INTERVAL_S)
        # A nested ssh, as in a ProxyCommand, doesn't get our options and may have accepted a changed host key.
        changed = changed_host_key(_text(stderr_file))
        return SshFailure("host_key", changed) if changed else None

    def _show_banner(self, stderr: str, *, only_requests: bool) -> None:
        for line in stderr.splitlines(keepends=True):
            text = clean(line).strip()[:ERROR_TEXT_MAX]
            is_wanted = NEEDS_USER.search(text) or (not only_requests and len(self._shown) < SHOWN_LINES_MAX)
            if is_wanted and text and line.endswith("\n") and text not in self._shown:
                self._shown.add(text)
                self._say(text)

    async def login_key(self) -> LoginKey | None:
        """Returns the public key that the login used; None if that can't be known."""
        agent = (await self._setting("identityagent")).strip('"')
        path = str(Path(os.path.expandvars(agent)).expanduser())
        has_custom_agent = agent not in ("", "none", "SSH_AUTH_SOCK")
        return await find_login_key(_text(self._log), path if has_custom_agent else None)

    async def order(
        self,
        request: Mapping[str, object],
        payload: Payload = b"",
        *,
        python: str = "python3",
        sudo: bool = False,
    ) -> Any:
        """Runs the installer (`on_host`) on the host with one request, and returns its result or raises HostError.

        `python` is the path of the remote interpreter.
        """
        size, program = _program()
        # The request and any keys go over stdin, so that they don't appear in the process list.
        greet = f'print("\\n{MARK}{{\\"{GREETING}\\": 1}}", flush=True)'
        run = f"{python} -I -c 'import sys; {greet}; exec(sys.stdin.buffer.read({size}))'"
        head = program + json.dumps(request).encode() + b"\n"
        async with contextlib.aclosing(self._run(run, head, payload, sudo=sudo)) as lines:
            async for line in lines:
                response = _parse_response(line)
                if "done" in response:
                    return response["done"]
                if "failed" in response:
                    raise HostError(clean(str(response["failed"]))[:ERROR_TEXT_MAX])
                if "step" in response:
                    self._say(clean(str(response["step"]))[:ERROR_TEXT_MAX])
        raise AssertionError("unreachable: `_run` raises at the end of the output")

    async def script(
        self, text: str, payload: Path | None = None, *, unzip: bool = False, sudo: bool = False
    ) -> dict[str, str]:
        """Runs a shell script with `payload` on stdin. Returns the printed KEY=VALUE pairs, or raises HostError.

        `unzip` decompresses the payload locally, for a host without gzip.
        """
        # `dd` reads the script and no byte more; some shells would read on into the payload
        greet = f'printf "\\n{MARK}{{\\"{GREETING}\\": 1}}\\n"'
        read = f'dd bs=1 count={len(text.encode())} 2>/dev/null || echo "{NO_DD}" >&2'
        run = f"sh -c '{greet}; eval \"$({read})\"'"
        files = [payload] if payload else []
        found: dict[str, str] = {}
        async with contextlib.aclosing(self._run(run, text.encode(), files, unzip, sudo)) as lines:
            async for line in lines:
                key, sep, value = line.rstrip("\n").removeprefix(MARK).partition("=")
                if line.startswith(MARK) and sep:
                    found[key] = value.strip()
                if "done" in found:
                    return found
        raise AssertionError("unreachable: `_run` raises at the end of the output")

    async def _run(
        self, command: str, head: bytes, payload: Payload, unzip: bool = False, sudo: bool = False
    ) -> AsyncGenerator[str]:
        """Runs a remote command, sends `head` and `payload` once it has started, and yields its output lines.

        The caller must stop iterating at the result line: reaching the end of the output raises HostError.
        """
        run = self.sudo.command(command) if sudo else command
        process = await _spawn([*self._session_argv, "--", self._to, run], stdin=asyncio.subprocess.PIPE)
        assert process.stdin is not None and process.stderr is not None
        dialog = PasswordDialog(self.sudo)
        dialog.ended = not sudo
        stderr_task = asyncio.create_task(dialog.read(process.stderr, process.stdin))
        sending: asyncio.Task[None] | None = None
        try:
            await _wait_for_start(process, dialog, stderr_task, sudo)
            dialog.ended = True
            sending = asyncio.create_task(_send(process.stdin, head, payload, unzip))
            try:
                async for line in _lines(process.stdout):
                    yield line
            except GeneratorExit:  # The caller has received the result.
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), SESSION_EXIT_TIMEOUT_S)
                raise
            await process.wait()
            if process.returncode == SSH_FAILED:
                raise ConnectionLost()
            raise HostError(last_line(await stderr_task) or CUT_SHORT)
        finally:
            # Also needed after success: a process started by a shell startup file may keep the session open.
            stderr_task.cancel()
            if sending is not None:
                sending.cancel()
            if process.returncode is None:
                _terminate(process)

    async def hostname(self) -> str:
        """Returns the real hostname or address of the destination, after applying the operator's ~/.ssh/config."""
        return await self._setting("hostname")

    async def _setting(self, name: str) -> str:
        """Returns a setting of ssh for this host; empty if it isn't set."""
        return (await asyncio.to_thread(ssh_settings, self._to, self._options)).get(name, "").strip()

    async def close(self) -> None:
        if self._master is not None and self._master.returncode is None:
            _terminate(self._master)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._master.wait(), CLOSE_TIMEOUT_S)


@contextlib.asynccontextmanager
async def login(
    to: str,
    options: Sequence[str],
    say: Callable[[str], None],
    retry_lock: asyncio.Lock | None = None,
    detour: Sequence[str] = (),
) -> AsyncIterator[Ssh]:
    """Opens an ssh connection for the `async with` block, or raises HostError. See `Ssh.open` for the retry options."""
    folder = Path(tempfile.mkdtemp(prefix="qd-", dir="/tmp"))  # a socket's path has room for 108 bytes
    ssh = Ssh(to, options, folder, say)
    try:
        await ssh.open(retry_lock or asyncio.Lock(), detour)
        yield ssh
    finally:
        await ssh.close()
        shutil.rmtree(folder, ignore_errors=True)


def _text(file: Path) -> str:
    """Returns what ssh has written to a file so far."""
    try:
        return file.read_text("utf-8", "backslashreplace")
    except OSError:
        return ""


async def _spawn(command: Sequence[str], **options: Any) -> asyncio.subprocess.Process:
    pipe = asyncio.subprocess.PIPE
    try:
        return await asyncio.create_subprocess_exec(
            *command, **{"stdout": pipe, "stderr": pipe, **options}, start_new_session=True, limit=1 << 20
        )
    except FileNotFoundError as error:
        raise LocalError("ssh: not installed here; apt install openssh-client") from error


def _terminate(process: asyncio.subprocess.Process) -> None:
    """Sends SIGTERM by pid, because Popen's `terminate` could reap the process while another task waits for it."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(process.pid, signal.SIGTERM)


async def _send(pipe: asyncio.StreamWriter, head: bytes, payload: Payload, unzip: bool) -> None:
    # asyncio logs a broken pipe unless its closing is awaited, even after this task was cancelled.
    closing = asyncio.ensure_future(pipe.wait_closed())
    closing.add_done_callback(lambda _: closing.cancelled() or closing.exception())
    # The host's response explains why it stopped reading.
    with log_and_ignore(logger, "sending data to the host", ConnectionError):
        pipe.write(head)
        if isinstance(payload, bytes):
            pipe.write(payload)
        else:
            for path in payload:
                with gzip.open(path) if unzip else path.open("rb") as file:
                    while chunk := file.read(CHUNK):
                        pipe.write(chunk)
                        await pipe.drain()
        await pipe.drain()
        pipe.close()


async def _lines(pipe: asyncio.StreamReader | None) -> AsyncIterator[str]:
    assert pipe is not None
    # An overlong line can't be a response of the installer.
    with log_and_ignore(logger, "reading the host's output", ValueError):
        while line := await pipe.readline():
            yield line.decode(errors="backslashreplace")


async def _wait_for_start(
    process: asyncio.subprocess.Process, dialog: PasswordDialog, stderr_task: asyncio.Task[str], sudo: bool
) -> None:
    """Waits until the remote command confirms its start. Raises HostError if the session ends or times out first."""
    last_output = ""
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            async for line in _lines(process.stdout):
                if GREETING in _parse_response(line):
                    return
                if line.strip():
                    last_output = line
            await process.wait()
            errors = (await stderr_task).strip() or last_output
    except TimeoutError:
        raise HostError(OTHER_PROGRAM) from None

    if dialog.refused:
        raise PasswordRefused("sudo refused the password; run the command again", login=True)
    raise _start_error(process.returncode or 0, errors, sudo)


def _start_error(status: int, stderr: str, sudo: bool) -> HostError:
    """Returns the error for an ssh session that ended before the remote command started."""
    if "Session open refused by peer" in stderr:
        return HostError("its sshd allows no further session; raise MaxSessions in its sshd_config")
    if status == SSH_FAILED:
        return ConnectionLost()
    default_fix = SUDO_FAILED if sudo else OTHER_PROGRAM
    fix = next((advice for message, advice in CLOSED_LOGINS if message in stderr), default_fix)
    cause = last_line(re.sub(r"'/.*'", "'…'", stderr))  # sudo repeats our command
    return HostError(f"{cause}; {fix}" if cause else fix)


def _parse_response(line: str) -> dict[str, object]:
    """Parses a JSON response line of the installer. The result is empty for any other output of the ssh session."""
    if not line.startswith(MARK):
        return {}
    try:
        found = json.loads(line.removeprefix(MARK))
    except ValueError:
        logger.debug("ignoring an installer response that isn't valid JSON")
        return {}
    return found if isinstance(found, dict) else {}
