"""The background process. It forks for each command.

After its first command, it ends as soon as it has neither a command nor a connection.
Arguments, keys and standard streams reach only the forks.
"""

from agent.system.runtime.startup_interrupt import StartupInterrupt

with StartupInterrupt():
    import asyncio
    import contextlib
    import importlib
    import marshal
    import os
    import select
    import signal
    import socket
    import sys
    from collections.abc import Iterator
    from pathlib import Path

    import msgspec

    from agent.system.home import Home
    from tui.cli.background import fork
    from tui.cli.background.launcher import LISTENER_FD, READY_MODE, SOCKET_FILE_FD, STARTER_FD, is_own_user
    from tui.client.dial.link_holder import IDLE_S, LinkHolder, boot_time_s

CHECK_EVERY_S = 1.0


class Server:
    def __init__(self, home: Home, operator_key: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._listener = socket.socket(fileno=LISTENER_FD)
        self._holder = LinkHolder()
        self._commands: set[socket.socket] = set()
        self._changed = asyncio.Event()
        self._folder = home.config
        self._first_command_due_s = boot_time_s() + IDLE_S
        key_files = (str(home.operator_key_file), str(home.client_key_file), operator_key)
        self._key_files = {path: _version(path) for path in key_files}
        self._code_files = {path: _version(path) for path in sys.path}
        self._note_code_files()

    async def run(self) -> None:
        self._loop.add_reader(self._listener, self._accept)
        self._add_command(socket.socket(fileno=STARTER_FD))
        Path(f"/proc/self/fd/{SOCKET_FILE_FD}").chmod(READY_MODE)
        while self._commands or (self._is_listening and self._is_wanted()):
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_EVERY_S):
                    await self._changed.wait()
            self._holder.close_idle()
            if self._is_obsolete():
                self._stop_listening()
        self._stop_listening()

    @property
    def _is_listening(self) -> bool:
        return self._listener.fileno() >= 0

    def _is_wanted(self) -> bool:
        return self._holder.has_links or boot_time_s() < self._first_command_due_s

    def _is_obsolete(self) -> bool:
        """Returns True if the socket or the configuration folder was deleted, or a key file has changed."""
        return (
            not os.fstat(SOCKET_FILE_FD).st_nlink
            or not self._folder.exists()
            or _any_changed(self._key_files)
        )

    def _stop_listening(self) -> None:
        """Makes waiting and later launchers do without this process. Running commands keep their connections."""
        if self._is_listening:
            # If another process has replaced the socket, the link ends in " (deleted)".
            Path(f"/proc/self/fd/{SOCKET_FILE_FD}").readlink().unlink(missing_ok=True)
            self._loop.remove_reader(self._listener)
            self._listener.close()
            self._changed.set()

    def _accept(self) -> None:
        if self._is_obsolete() or _any_changed(self._code_files):
            self._stop_listening()
            return
        launcher, _ = self._listener.accept()
        with launcher:
            has_given_up = select.select([launcher], [], [], 0)[0]  # it sends nothing before the greeting
            if has_given_up or not is_own_user(launcher):
                return
            own_end, forks_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with forks_end:
                if os.fork() == 0:
                    try:
                        fork.run_command(launcher, forks_end)
                    finally:
                        os._exit(0)
        self._add_command(own_end)
        self._first_command_due_s = 0.0

    def _add_command(self, sock: socket.socket) -> None:
        self._commands.add(sock)
        self._loop.add_reader(sock, self._receive, sock)

    def _receive(self, sock: socket.socket) -> None:
        """Handles a command's message: sockets for a connection, the modules that it has imported, or its end."""
        message, descriptors, _, _ = socket.recv_fds(sock, fork.MESSAGE_MAX_BYTES, 2)
        if descriptors:
            self._holder.serve(*(socket.socket(fileno=descriptor) for descriptor in descriptors))
        elif message:
            self._run_in_steps(self._preload(marshal.loads(message)))
        else:
            self._loop.remove_reader(sock)
            self._commands.remove(sock)
            sock.close()
            self._changed.set()

    def _run_in_steps(self, steps: Iterator[None]) -> None:
        """Runs one step in each turn of the event loop, so that commands are served in between."""
        with contextlib.suppress(StopIteration):
            next(steps)
            self._loop.call_soon(self._run_in_steps, steps)

    def _preload(self, modules: list[str]) -> Iterator[None]:
        """Imports the modules that a command needed, and has msgspec resolve their types, which each fork would repeat."""
        missing = [name for name in modules if name not in sys.modules]
        if not missing:
            return
        for name in missing:
            with contextlib.suppress(ImportError):
                importlib.import_module(name)
            yield
        self._note_code_files()
        structs = msgspec.Struct.__subclasses__()
        while structs:
            struct = structs.pop()
            structs += struct.__subclasses__()
            with contextlib.suppress(NameError, TypeError):  # some structs are never decoded
                msgspec.msgpack.Decoder(struct)
            yield

    def _note_code_files(self) -> None:
        """Records the versions of newly imported files. After an upgrade, a fork would mix their code with the new."""
        for module in tuple(sys.modules.values()):
            path = getattr(module, "__file__", None)
            if path and path not in self._code_files:
                self._code_files[path] = _version(path)


def _version(path: str) -> tuple[int, int] | None:
    try:
        info = os.stat(path)  # noqa: PTH116 (hundreds of times for each command)
    except OSError:
        return None
    return info.st_ino, info.st_ctime_ns


def _any_changed(versions: dict[str, tuple[int, int] | None]) -> bool:
    return any(_version(path) != version for path, version in versions.items())


async def _serve(home: str, operator_key: str) -> None:
    await Server(Home.open(home), operator_key).run()


if __name__ == "__main__":
    os.chdir("/")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the forks
    asyncio.run(_serve(*sys.argv[1:]))
