"""Starts processes: a daemon with its environment, user and directory, and short commands about a daemon."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pwd
import re
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from agent.core.reconciler.actions import DispatchError
from agent.core.spec.spec_file import DaemonSpec
from agent.daemons.daemon_log import escaped
from agent.daemons.exec_errors import directory_error, exec_error
from agent.process.host_text import host_text
from agent.process.process_id import ProcessEnd, end_of, signal_group

WITHHELD = re.compile(
    r"QD_.*|SSH_(AUTH_SOCK|AGENT_PID|CONNECTION|CLIENT|TTY|ORIGINAL_COMMAND)|SUDO_.*"
    r"|NOTIFY_SOCKET|WATCHDOG_.*|LISTEN_.*|FDSTORE|INVOCATION_ID|JOURNAL_STREAM|LOG_NAMESPACE|MAINPID|MANAGERPID.*"
    r"|SYSTEMD_EXEC_PID|PIDFILE|REMOTE_(ADDR|PORT)|TRIGGER_.*|MEMORY_PRESSURE_.*|CREDENTIALS_DIRECTORY"
    r"|(RUNTIME|STATE|CACHE|LOGS|CONFIGURATION)_DIRECTORY"
)
"""Variables of the agent that no daemon inherits: the agent's settings, access to the operator's ssh-agent, facts
about the login that started the agent, and messages of the agent's own service manager (systemd.exec(5))."""
USER_VARIABLES = re.compile(r"XDG_.*|DBUS_SESSION_BUS_ADDRESS|XAUTHORITY|MAIL|PWD|OLDPWD")
"""Variables that belong to the agent's user, and that a daemon of another user doesn't inherit."""
OUTPUT_MAX_BYTES = 512


def environment(spec: DaemonSpec, variables: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment of a daemon. Later parts win: the agent's, the user's, the spec's `env`,
    `variables`."""
    env = {name: value for name, value in os.environ.items() if not WITHHELD.fullmatch(name)}
    if (user := user_of(spec)) is not None:
        if user.pw_uid != os.geteuid():
            env = {name: value for name, value in env.items() if not USER_VARIABLES.fullmatch(name)}
        env |= {
            "USER": user.pw_name,
            "LOGNAME": user.pw_name,
            "HOME": user.pw_dir,
            "SHELL": user.pw_shell,
        }
    return {**env, **spec.env, **variables}


def command_of(spec: DaemonSpec) -> list[str]:
    """Returns the program of a daemon and its arguments. A class is run by `agent.daemons.class_main`."""
    if spec.entry_point is None:
        return spec.command
    return [sys.executable, "-P", "-m", "agent.daemons.class_main", spec.entry_point]


def readiness_of(spec: DaemonSpec) -> str:
    """Returns the `readiness` that is in force. It is always `sd_notify` for a class, because the SDK sends
    READY=1."""
    return spec.readiness if spec.entry_point is None else "sd_notify"


def other_user(spec: DaemonSpec) -> pwd.struct_passwd | None:
    """Returns the daemon's user if that is not the agent's. DispatchError when the agent can't start it as that
    user."""
    user = _find_user(spec)
    if user is None or user.pw_uid == os.geteuid():
        return None
    if os.geteuid() != 0:
        raise DispatchError(f"user {spec.user}: this agent is not root; run it as root or leave `user` out")
    return user


def user_of(spec: DaemonSpec) -> pwd.struct_passwd | None:
    """Returns the user that the spec names. None when it names none, or one that this host doesn't know."""
    try:
        return _find_user(spec)
    except DispatchError:
        return None


def _credentials(spec: DaemonSpec) -> dict[str, Any]:
    """Returns the arguments that make Popen run a program as the daemon's user."""
    user = other_user(spec)
    if user is None:
        return {}
    groups = os.getgrouplist(user.pw_name, user.pw_gid)
    return {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": groups}


def _find_user(spec: DaemonSpec) -> pwd.struct_passwd | None:
    if spec.user is None:
        return None
    try:
        return pwd.getpwnam(spec.user)
    except KeyError:
        raise DispatchError(f"user {escaped(spec.user)}: not known on this host; create it there") from None


def stop_signal(spec: DaemonSpec) -> signal.Signals:
    """Returns the stop signal. DispatchError when this host has no signal of that name."""
    return signal_by_name(spec.stop_signal)


def signal_by_name(name: str) -> signal.Signals:
    """Returns the signal of a name like `SIGUSR1`. DispatchError when this host has none."""
    try:
        return signal.Signals[name]
    except KeyError:
        raise DispatchError(f"signal {escaped(name)}: not known on this host") from None


def launch(spec: DaemonSpec, env: Mapping[str, str], output: int) -> tuple[int, int]:
    """Executes a daemon's command in a session of its own. Returns pid and pidfd; DispatchError says why it failed.

    The forked child shares all descriptors of the agent, with the supervisor's lock among them, until it has executed
    the program. Therefore `close_fds` is False, and every descriptor is set to close on exec, inherited ones too."""
    for name in os.listdir("/proc/self/fd"):  # noqa: PTH208
        if (fd := int(name)) > 2:
            with contextlib.suppress(OSError):
                os.set_inheritable(fd, False)
    process = _popen(command_of(spec), env, spec, output, close_fds=False)
    return process.pid, _open_pidfd(process)


def _popen(
    command: Sequence[str], env: Mapping[str, str], spec: DaemonSpec, output: int, **options: Any
) -> subprocess.Popen[bytes]:
    """Starts a process as the daemon's user, in its directory, with no signal blocked. DispatchError says why it
    failed."""
    credentials = _credentials(spec)
    if spec.cwd is not None and not Path(spec.cwd).is_dir():
        raise DispatchError(f"cwd {escaped(spec.cwd)}: {directory_error(spec.cwd, env)}")
    blocked_signals = signal.pthread_sigmask(signal.SIG_SETMASK, ())
    try:
        return subprocess.Popen(
            list(command),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=spec.cwd,
            env=dict(env),
            start_new_session=True,
            **credentials,
            **options,
        )
    except OSError as error:
        if spec.cwd is not None and error.filename == spec.cwd:
            raise DispatchError(f"cwd {escaped(spec.cwd)}: {error.strerror}") from error
        raise DispatchError(f"{escaped(command[0])}: {exec_error(command, env, spec.cwd, error)}") from error
    except (ValueError, subprocess.SubprocessError) as error:
        raise DispatchError(f"{escaped(command[0])}: {error}") from error
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked_signals)


def _open_pidfd(process: subprocess.Popen[bytes]) -> int:
    """Returns a pidfd of a new child, and keeps Popen from reaping it. Kills the child if there is no pidfd to be
    had."""
    try:
        fd = os.pidfd_open(process.pid)
    except OSError as error:
        process.kill()
        process.wait()
        raise DispatchError(f"process {process.pid}: can't be watched: {error.strerror}", 5_000) from error
    process.returncode = 0
    return fd


async def run_command(
    command: Sequence[str], env: Mapping[str, str], spec: DaemonSpec, timeout_s: float
) -> tuple[ProcessEnd | None, str]:
    """Runs a short command as the daemon's user in its directory. Returns its end and its last line of output.

    The end is None when the command was killed after `timeout_s`. DispatchError when the command can't be
    executed."""
    read_fd, write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    loop = asyncio.get_running_loop()
    output = bytearray()
    try:
        try:
            os.set_blocking(write_fd, True)
            process = _popen(command, env, spec, write_fd)
        finally:
            os.close(write_fd)
        pid, pidfd = process.pid, _open_pidfd(process)
        ended: asyncio.Future[None] = loop.create_future()
        loop.add_reader(pidfd, _resolve, ended)
        loop.add_reader(read_fd, _read_output, loop, read_fd, output)
        in_time = True
        try:
            async with asyncio.timeout(timeout_s):
                await ended
        except TimeoutError:
            in_time = False
        finally:
            loop.remove_reader(pidfd)
            signal_group(pidfd, pid, "", signal.SIGKILL)
            end = release_process(loop, pidfd)
        _read_output(loop, read_fd, output)
        lines = host_text(bytes(output)).strip().splitlines()
        return (end if in_time else None), escaped(lines[-1].strip()) if lines else ""
    finally:
        loop.remove_reader(read_fd)
        os.close(read_fd)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def release_process(loop: asyncio.AbstractEventLoop, pidfd: int) -> ProcessEnd | None:
    """Reaps a child and closes its pidfd. Returns None for a child that still runs; it is reaped when it has
    ended."""
    end = end_of(pidfd, reap=True)
    loop.remove_reader(pidfd)
    if end is None:
        loop.add_reader(pidfd, release_process, loop, pidfd)
    else:
        os.close(pidfd)
    return end


def _read_output(loop: asyncio.AbstractEventLoop, fd: int, output: bytearray) -> None:
    """Reads a pipe and keeps its last 512 bytes. Reads 1 MiB at most, so that it doesn't block the event loop."""
    for _ in range(16):
        try:
            data = os.read(fd, 65536)
        except OSError:
            return
        if not data:
            loop.remove_reader(fd)
            return
        output += data
        del output[:-OUTPUT_MAX_BYTES]
