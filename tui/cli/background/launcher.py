"""The program `qd`: has a fork of the background process run the command, or else runs the command itself.

This module's start-up time is part of every command, so it avoids `signal`, `socket` and `pathlib`. Each of them takes
about as long to import as Python takes to start.
"""

from __future__ import annotations

import _signal as signal  # type: ignore[import-not-found]
import _socket
import fcntl
import marshal
import os
import sys
from importlib.util import source_hash

from agent.system.runtime.startup_interrupt import StartupInterrupt
from tui import cli

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

COMMANDS = frozenset({
    "ack", "alerts", "audit", "chains", "changes", "check", "checks", "config", "cordon", "daemons", "disable", "disks",
    "drain", "du", "enable", "events", "failures", "hardware", "history", "hosts", "images", "jobs", "logs",
    "maintenance", "meshes", "node", "nodes", "orders", "patches", "ports", "reach", "reload", "restart", "resume",
    "run", "search", "service", "services", "silence", "specs", "start", "status", "stop", "tag", "timers", "top",
    "unwatched", "uncordon", "view",
})  # fmt: skip
"""Commands that may run in a fork. Any other opens its own connections.

A command doesn't belong here if it tests or changes who can log in, as `confirm`, `doctor` and `operators` do. Nor if
it starts a program that uses the terminal, or offers files to the agent.
"""

AGENT_MARKS = ("QD_DAEMON_RUN", "QD_CHECK_RUN")
"""Variables that mark an agent's daemons and checks, which must leave no process behind."""
SERVER_VARIABLES = (
    "HOME", "XDG_CONFIG_HOME", "SSH_AUTH_SOCK",  # select the folder and the operator key
    "PYTHON", "LANG", "LC_", "LD_", "OPENSSL_", "FAKETIME",  # take effect when a process starts
)  # fmt: skip
"""Prefixes of the only variables that the background process gets."""
GREETING_TIMEOUT_S = 0.5
START_TIMEOUT_S = 20.0

LISTENER_FD = 0
STARTER_FD = 3
SOCKET_FILE_FD = 4
"""Descriptors of the background process: its listening socket, the launcher that started it, and the socket's file."""

ASKING = b"ask"
ANSWERED = b"end"
"""Messages of a fork around a question at the terminal. Its last message is one byte, the exit status."""


def main() -> int:
    command, options = _parse(sys.argv[1:])
    if command not in COMMANDS or not _may_use_fork():
        return cli.main()
    try:
        with StartupInterrupt():
            runner = _choose_runner(options)
    except OSError:  # no fork has the command, so it can't run twice
        runner = None
    if runner is None:
        return cli.main()
    os._exit(runner())  # Python's own exit would take a fifth of a repeated command's time


def _parse(args: list[str]) -> tuple[str | None, dict[str, str]]:
    """Returns the name of the command to run, and the values of the shared options."""
    command = None
    options = {}
    words = iter(args)
    for word in words:
        name, equals, value = word.partition("=")
        if word == "--":
            break
        if word in ("-h", "--help"):
            return None, {}
        if cli.LEADING_OPTIONS.get(name):
            options[name] = value if equals else next(words, "")
        elif command is None and word not in (*cli.LEADING_OPTIONS, *cli.VERBOSE_FLAGS):
            command = word
    return command, options


def _may_use_fork() -> bool:
    if sys.platform != "linux":  # the system libraries of macOS don't work in a fork
        return False
    if os.environ.get("QD_PERSIST") == "0" or any(mark in os.environ for mark in AGENT_MARKS):
        return False
    if None in (sys.stdin, sys.stdout, sys.stderr):
        return False
    # A fork has neither the launcher's other descriptors, as in `<(…)`, nor /dev/tty.
    words = [*sys.argv[1:], os.environ.get("QD_OPERATOR_KEY", "")]
    if any(path in word for word in words for path in ("/dev/fd/", "/proc/self/", "/dev/tty")):
        return False
    return not os.isatty(0) or bool(fcntl.fcntl(0, fcntl.F_GETFL) & os.O_RDWR)


def _choose_runner(options: dict[str, str]) -> Callable[[], int]:
    """Returns a function that completes the command, in a fork or beside a new background process. Raises OSError."""
    paths = [
        options.get("--home") or os.environ.get("QD_HOME", ""),
        options.get("--operator-key") or os.environ.get("QD_OPERATOR_KEY", ""),
    ]
    paths = [path and os.path.join(os.getcwd(), os.path.expanduser(path)) for path in paths]
    python = [sys.executable, *sys.orig_argv[1 : -len(sys.argv)]]
    variables = {
        name: value for name, value in sorted(os.environ.items()) if name.startswith(SERVER_VARIABLES)
    }
    name = source_hash(ascii((paths, python, sys.path, variables, _inherited_state())).encode()).hex()

    folder = _open_socket_folder()
    path = f"/proc/self/fd/{folder}/{name}"  # fits the 107 bytes of a socket's address
    sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    try:
        sock.settimeout(GREETING_TIMEOUT_S)
        try:
            sock.connect(path)
        except (FileNotFoundError, ConnectionRefusedError) as error:
            if isinstance(error, ConnectionRefusedError):
                os.unlink(path)  # left by a process that was killed
            has_idle_cpu = _has_idle_cpu()
            server = _start_server(
                path, [*python, "-P", "-m", "tui.cli.background.server", *paths], variables
            )
            if has_idle_cpu:
                return lambda: run_here(server)
            # Importing the code once, and forking, is faster than importing it twice on one CPU.
            sock.settimeout(START_TIMEOUT_S)
            sock.connect(path)
            server.detach()  # the process ends if this closes before the fork exists
        return _Fork(sock).wait
    except OSError as error:
        sock.close()
        if isinstance(error, TimeoutError):
            os.unlink(path)  # The process may be stopped. The next command replaces it.
        raise
    finally:
        os.close(folder)


def _inherited_state() -> list[object]:
    """Returns the rights and limits that a fork gets from the background process, and that must be this process's."""
    state: list[object] = [os.getresuid(), os.getresgid(), os.getgroups(), os.nice(0), os.stat("/").st_ino]
    state += [os.readlink(f"/proc/self/ns/{kind}") for kind in ("mnt", "net", "pid")]
    with open("/proc/self/limits", "rb") as limits:
        state.append(limits.read())
    with open("/proc/self/status", "rb") as status:
        state += [line for line in status if line.startswith((b"CapEff", b"NoNewPrivs", b"Seccomp"))]
    # systemd kills all processes of a service that stops, so they must not run the commands of others.
    with open("/proc/self/cgroup", "rb") as groups:
        state += [line for line in groups if line.endswith(b".service\n")]
    return state


def _open_socket_folder() -> int:
    """Returns a descriptor of the folder for this user's sockets. Raises OSError if others have access to it."""
    parent = os.environ.get("XDG_RUNTIME_DIR", "")
    if not os.access(parent, os.W_OK):
        parent = os.environ.get("TMPDIR") or "/tmp"
    path = f"{parent}/quarterdeck-commands-{os.geteuid()}"
    if not os.path.lexists(path):
        os.mkdir(path, 0o700)
    folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    info = os.fstat(folder)
    if info.st_uid != os.geteuid() or info.st_mode & 0o077:
        os.close(folder)
        raise PermissionError(path)
    return folder


def is_own_user(sock: _socket.socket) -> bool:
    """Returns True if the process at the other end runs as this user."""
    credentials = memoryview(sock.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, 12)).cast("I")
    _pid, uid, _gid = credentials
    return uid == os.geteuid()


def _has_idle_cpu() -> bool:
    with open("/proc/loadavg") as load:
        running, _, _total = load.read().split()[3].partition("/")
    return int(running) < len(os.sched_getaffinity(0))


def _start_server(path: str, argv: list[str], variables: dict[str, str]) -> _socket.socket:
    """Starts the background process. Returns a socket to it, of the kind that each fork has."""
    listener = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    own_end, far_end = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    try:
        listener.bind(path)
        listener.listen()
        if os.fork() == 0:
            try:
                os.setsid()
                os.dup2(listener.fileno(), LISTENER_FD)
                socket_file = os.open(path, os.O_PATH)
                os.dup2(far_end.fileno(), STARTER_FD)
                os.dup2(socket_file, SOCKET_FILE_FD)
                null = os.open(os.devnull, os.O_WRONLY)
                os.dup2(null, 1)
                os.dup2(null, 2)
                # The caller may wait for one of its pipes or locks to close.
                os.closerange(SOCKET_FILE_FD + 1, max(map(int, os.listdir("/proc/self/fd"))) + 1)
                os.execve(argv[0], argv, variables)
            finally:
                os._exit(1)
    finally:
        listener.close()
        far_end.close()
    return own_end


def run_here(server: _socket.socket) -> int:
    """Runs the command in this process, with the connections of the background process. Returns its exit status."""
    with StartupInterrupt():
        import contextlib
        import socket

        from tui.client.dial import held_links

    held_links.holder = holder = socket.socket(fileno=server.detach())
    holder.setblocking(False)
    status = cli.main()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    with contextlib.suppress(OSError):
        holder.send(marshal.dumps(list(sys.modules)))
    return status


class _Fork:
    """The process that runs the command. It is in another session, so the terminal's signals reach only the launcher."""

    def __init__(self, sock: _socket.socket) -> None:
        """Waits for the fork's greeting, and sends the command. Raises OSError if the fork didn't get it."""
        greeting = sock.recv(16)
        if not greeting or not is_own_user(sock):
            raise ConnectionResetError
        sock.settimeout(None)
        self._sock = sock
        self._pid = int(greeting)
        self._open_questions = 0
        self._was_interrupted = False

        umask = os.umask(0o077)
        os.umask(umask)
        request = marshal.dumps((sys.argv, dict(os.environ), umask, sys.stdout.encoding))
        # The write end stays open. When it closes, however this process ends, the kernel kills the fork.
        lifeline, _write_end = os.pipe()
        descriptors = (0, 1, 2, os.open(".", os.O_PATH), lifeline)
        rights = b"".join(descriptor.to_bytes(4, sys.byteorder) for descriptor in descriptors)
        # Descriptors are sent only to a fork that has responded. In a queue, they would keep the caller's pipes open.
        sock.sendmsg([request], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)])

    def wait(self) -> int:
        """Returns the command's exit status."""
        for number, handler in ((signal.SIGINT, self._interrupt), (signal.SIGTSTP, self._suspend)):
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, handler)
        while True:
            try:
                message = self._sock.recv(16)
                if message == ASKING:
                    self._open_questions += 1
                    _wait_for_terminal()
                    self._sock.send(ASKING)
                elif message == ANSWERED:
                    self._open_questions -= 1
                else:
                    return message[0]
            except (OSError, IndexError):
                if self._was_interrupted:  # while the fork was importing modules
                    return 128 + int(signal.SIGINT)
                print(
                    f"qd: process {self._pid}, which ran the command, was killed; the outcome is unknown",
                    file=sys.stderr,
                )
                return 1

    def _send_signal(self, number: int) -> None:
        try:
            os.kill(self._pid, number)
        except ProcessLookupError:
            pass  # the command has just ended

    def _interrupt(self, number: int, frame: object) -> None:
        self._was_interrupted = True
        self._send_signal(number)

    def _suspend(self, number: int, frame: object) -> None:
        self._send_signal(signal.SIGSTOP)
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, self._suspend)
        if self._open_questions:
            _wait_for_terminal()
        self._send_signal(signal.SIGCONT)


def _wait_for_terminal() -> None:
    """Stops a background job until `fg`, so that the fork doesn't read what the user types to the shell."""
    import contextlib
    import termios

    with contextlib.suppress(termios.error):
        termios.tcdrain(0)
