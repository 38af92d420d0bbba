"""Starts daemons, and their hooks and health checks, with the spec's environment, user and directory."""

import contextlib
import os
import pwd
import re
import signal
from collections.abc import Mapping, Sequence

from agent.programs.reconciler.actions import DispatchError
from agent.programs.supervisor.exec_errors import start_error
from agent.spec.spec_file import DaemonSpec
from agent.system.install.version_folder import installed_python
from agent.system.processes.process_id import ProcessEnd
from agent.system.processes.program import Account, Program
from agent.system.processes.run_program import START_ERRORS, Child, run_to_end, start_program
from agent.text.masking import Source, mask_last_line
from discovery.text import clean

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
LINE_MAX_CHARS = 512


def environment(spec: DaemonSpec, variables: Mapping[str, str]) -> dict[str, str]:
    """Returns a daemon's environment.

    In rising precedence: the agent's environment, the user's account, the spec's `env`, and `variables`.
    """
    env = {name: value for name, value in os.environ.items() if not WITHHELD.fullmatch(name)}
    user = user_of(spec)
    if user is not None:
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
    return [installed_python(), "-P", "-m", "agent.daemons.class_main", spec.entry_point]


def readiness_of(spec: DaemonSpec) -> str:
    """Returns the effective `readiness`. It is always `sd_notify` for a class, because the SDK sends READY=1."""
    return spec.readiness if spec.entry_point is None else "sd_notify"


def other_user(spec: DaemonSpec) -> pwd.struct_passwd | None:
    """Returns the account to switch to, or None if the daemon runs as the agent's user.

    Raises DispatchError if the user doesn't exist or the agent isn't root.
    """
    user = _find_user(spec)
    if user is None or user.pw_uid == os.geteuid():
        return None
    if os.geteuid() != 0:
        raise DispatchError(f"user {spec.user}: this agent is not root; run it as root or leave `user` out")
    return user


def user_of(spec: DaemonSpec) -> pwd.struct_passwd | None:
    """Returns the account of the spec's `user`, or None if it is unset or doesn't exist on this host."""
    try:
        return _find_user(spec)
    except DispatchError:
        return None


def _program(command: Sequence[str], env: Mapping[str, str], spec: DaemonSpec) -> Program:
    """Returns a `Program` that runs the command as the daemon's user, in the daemon's directory."""
    account = None
    user = other_user(spec)
    if user is not None:
        account = Account(user.pw_uid, user.pw_gid, os.getgrouplist(user.pw_name, user.pw_gid))
    return Program(command, env, spec.cwd, account)


def _find_user(spec: DaemonSpec) -> pwd.struct_passwd | None:
    if spec.user is None:
        return None
    try:
        return pwd.getpwnam(spec.user)
    except KeyError:
        raise DispatchError(
            f"user {clean(spec.user, escape=True)}: not known on this host; create it there"
        ) from None


def stop_signal(spec: DaemonSpec) -> signal.Signals:
    """Returns the stop signal. Raises DispatchError if this host has no signal of that name."""
    return signal_by_name(spec.stop_signal)


def signal_by_name(name: str) -> signal.Signals:
    """Returns the signal of a name like `SIGUSR1`. Raises DispatchError if this host has none."""
    try:
        return signal.Signals[name]
    except KeyError:
        raise DispatchError(f"signal {clean(name, escape=True)}: not known on this host") from None


async def launch(spec: DaemonSpec, env: Mapping[str, str], output: int) -> Child:
    """Starts a daemon's command in a new session. Raises DispatchError on failure.

    The forked child must share the supervisor's file lock until it has executed the program. So `close_fds` is False, and
    instead every descriptor of the agent, even an inherited one, is set to close on exec.
    """
    for name in os.listdir("/proc/self/fd"):  # noqa: PTH208
        fd = int(name)
        if fd > 2:
            with contextlib.suppress(OSError):
                os.set_inheritable(fd, False)
    program = _program(command_of(spec), env, spec)
    try:
        return await start_program(program, stdin=None, stdout=output, stderr=output, close_fds=False)
    except START_ERRORS as error:
        raise DispatchError(await start_error(program, error)) from error


async def run_command(
    command: Sequence[str], env: Mapping[str, str], spec: DaemonSpec, timeout_s: float
) -> tuple[ProcessEnd | None, str]:
    """Runs a short command as the daemon's user, in the daemon's directory.

    Returns (exit status, last output line), where the status is None after a timeout. Raises DispatchError if the
    command can't be executed.
    """
    program = _program(command, env, spec)
    try:
        end, output = await run_to_end(program, timeout_s, end_group=True)
    except TimeoutError:
        return None, ""
    except START_ERRORS as error:
        raise DispatchError(await start_error(program, error)) from error
    return end, clean(mask_last_line(Source.DAEMON_COMMAND, output, max_chars=LINE_MAX_CHARS), escape=True)
