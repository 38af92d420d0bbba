"""The program `qd`: has a fork of the background process run the command, or else runs the command itself.

This module's start-up time is part of every command, so it avoids `signal`, `socket` and `pathlib`. Each of them takes
about as long to import as Python takes to start.
"""

import _signal as signal  # type: ignore[import-not-found]
import _socket
import fcntl
import marshal
import os
import sys
import time
from importlib.util import source_hash
lazy import contextlib
lazy import termios

from agent.system.runtime.startup_interrupt import StartupInterrupt
from tui import cli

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
START_TIMEOUT_S = 3.0
STARTING_MODE = 0o200
READY_MODE = 0o600
"""The socket's mode shows which of the two timeouts applies."""
STUCK_AFTER_S = 60.0
"""Until this age, a process that is still starting isn't replaced. On a slow machine, the next would be no faster."""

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
            server = _Server(options)
            fork = server.start_fork()
    except OSError:  # no fork has the command, so it can't run twice
        return cli.main()
    if fork is not None:
        os._exit(fork.wait())  # Python's own exit would take a fifth of a repeated command's time

    status = run_here()
    if status in (0, 1):  # other errors mean bad usage, or no connection to keep
        try:
            server.start()
        except OSError:
            pass  # such as when another command has just started one
    os._exit(status)


def run_here() -> int:
    """Runs the command in this process, and flushes its output. Returns its exit status."""
    status = cli.main()
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError, ValueError:
            pass  # the command has reported that
    return status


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


class _Server:
    """The background process for this user, folder and operator key, which may not run yet. Methods raise OSError."""

    def __init__(self, options: dict[str, str]) -> None:
        paths = [
            options.get("--home") or os.environ.get("QD_HOME", ""),
            options.get("--operator-key") or os.environ.get("QD_OPERATOR_KEY", ""),
        ]
        paths = [path and os.path.join(os.getcwd(), os.path.expanduser(path)) for path in paths]
        python_flags = sys.orig_argv[1 : -len(sys.argv)]
        self._argv = [sys.executable, *python_flags, "-P", "-m", "tui.cli.background.server", *paths]
        self._variables = {
            name: value for name, value in sorted(os.environ.items()) if name.startswith(SERVER_VARIABLES)
        }
        identity = ascii((self._argv, self._variables, sys.path, _inherited_state()))
        # This path fits the 107 bytes of a socket's address.
        self._path = f"/proc/self/fd/{_open_socket_folder()}/{source_hash(identity.encode()).hex()}"

    def start_fork(self) -> _Fork | None:
        """Hands the command to a new fork. Returns None if no process responds."""
        sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        try:
            info = os.stat(self._path)
            is_starting = info.st_mode & 0o777 != READY_MODE and time.time() - info.st_mtime < STUCK_AFTER_S
            sock.settimeout(START_TIMEOUT_S if is_starting else GREETING_TIMEOUT_S)
            sock.connect(self._path)
            return _Fork(sock)
        except OSError as error:
            sock.close()
            was_killed = isinstance(error, ConnectionRefusedError)
            was_stopped = isinstance(error, TimeoutError) and not is_starting
            if was_killed or was_stopped:
                os.unlink(self._path)
            return None

    def start(self) -> None:
        """Starts the process, and has it import the modules that this one has needed."""
        listener = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        listener.bind(self._path)
        listener.listen()
        os.chmod(self._path, STARTING_MODE)
        own_end, far_end = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        own_end.send(marshal.dumps(list(sys.modules)))
        socket_file = os.open(self._path, os.O_PATH)
        if os.fork() == 0:
            try:
                os.setsid()
                os.dup2(listener.fileno(), LISTENER_FD)
                os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
                os.dup2(1, 2)
                os.dup2(far_end.fileno(), STARTER_FD)
                os.dup2(socket_file, SOCKET_FILE_FD)
                # The caller may wait for one of its pipes or locks to close.
                os.closerange(SOCKET_FILE_FD + 1, max(map(int, os.listdir("/proc/self/fd"))) + 1)
                os.execve(sys.executable, self._argv, self._variables)
            finally:
                os._exit(1)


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
            except OSError, IndexError:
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
    with contextlib.suppress(termios.error):
        termios.tcdrain(0)
