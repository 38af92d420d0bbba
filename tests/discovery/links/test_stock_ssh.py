"""Somebody with a stock ssh: what reaches whoever serves him, what he sees of it, and what he gets nowhere."""

import asyncio
import shlex
import socket
import tempfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.errors import Refused
from discovery.links import Limits, Login, StockSession, link_over_socket
from discovery.member import Addr
from tests.discovery.links.loopback_links import CLIENT, METHODS, admit_client, listening
from tests.discovery.links.test_openssh import key_file, run_program, ssh
from tests.needs import needs
from tests.raw_rpc import raw, raw_stream
from tests.waiting import async_wait_until

__all__ = ["key_file"]
pytestmark = [needs("ssh"), pytest.mark.real_time]


class Echo:
    """Says back what is typed, in capitals, and ends with it; or at once."""

    def __init__(self, visit: StockSession, at_once: int | None = None) -> None:
        self.visit = visit
        self.left = asyncio.Event()
        if at_once is not None:
            visit.write(b"seen")
            visit.write(b"told", error=True)
            visit.exit(at_once)

    def input_received(self, data: bytes) -> None:
        self.visit.write(data.upper())

    def input_ended(self) -> None:
        self.visit.exit(0)

    def resized(self, columns: int, lines: int) -> None: ...
    def pause_writing(self) -> None: ...
    def resume_writing(self) -> None: ...

    def connection_lost(self) -> None:
        self.left.set()

    async def wait_finished(self) -> None:
        await self.left.wait()


def come(port: int, key: Path, *args: str, words: tuple[str, ...] = ()) -> list[str]:
    return [*ssh(port, key, *args)[:-1], "operator@127.0.0.1", *words]


def test_command_language_and_terminal_arrive_without_other_environment(key_file: Path) -> None:
    async def run() -> None:
        seen: list[Echo] = []

        def receive(visit: StockSession) -> Echo:
            seen.append(Echo(visit, at_once=3))
            return seen[-1]

        async with listening(receive=receive) as (listener, addr):
            env = ["-o", "SetEnv=LC_ALL=de_DE.UTF-8 PYTHONSTARTUP=/x LD_PRELOAD=/x QD_HOME=/x"]
            command = come(addr[1], key_file, "-tt", *env, words=("nodes", "--json"))
            status, text = await run_program("env", "TERM=xterm-direct", *command)
            assert (status, sorted(text)) == (3, sorted("seentold"))
            (echo,) = seen
            assert echo.visit.command == "nodes --json" and echo.visit.environment == {
                "LC_ALL": "de_DE.UTF-8"
            }
            assert echo.visit.terminal is not None and echo.visit.terminal.kind == "xterm-direct"
            assert echo.visit.agent is None and echo.visit.login.pub == CLIENT.pub
            await async_wait_until(lambda: not listener.stock_sessions)
            assert echo.left.is_set() and listener.counters["visits"] == 1 and not listener.waiting

    asyncio.run(run())


def test_input_arrives_completely(key_file: Path, tmp_path: Path) -> None:
    text = tmp_path / "text"
    text.write_text("hello\n" * 50_000)

    async def run() -> None:
        async with listening(receive=Echo) as (_, addr):
            words = shlex.join(come(addr[1], key_file, "-T"))
            status, out = await run_program("sh", "-c", f"{words} < {shlex.quote(str(text))}")
            assert status == 0 and out == "HELLO\n" * 50_000

    asyncio.run(run())


def test_visitor_who_is_refused_hears_why(key_file: Path) -> None:
    def receive(visit: StockSession) -> Echo:
        raise Refused("busy", "there are too many")

    async def run() -> None:
        async with listening(receive=receive) as (_, addr):
            assert await run_program(*come(addr[1], key_file)) == (1, "qd: there are too many\r\n")

    asyncio.run(run())


def test_sessions_share_a_connection_as_ssh_opens_them_with_control_master(
    key_file: Path, socket_folder: Path
) -> None:
    async def run() -> None:
        async with listening(receive=Echo) as (listener, addr):
            shared = (
                "-o",
                "ControlMaster=auto",
                "-o",
                f"ControlPath={socket_folder}/c",
                "-o",
                "ControlPersist=30",
            )
            command = come(addr[1], key_file, "-T", *shared)
            first = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.PIPE)
            await async_wait_until(lambda: listener.counters["visits"] == 1)
            for _ in range(2):
                assert await run_program("sh", "-c", f"echo hello | {shlex.join(command)}") == (0, "HELLO\n")
            assert len(listener.stock_sessions) == 1 and first.returncode is None
            assert first.stdin is not None
            first.stdin.close()
            assert await first.wait() == 0
            assert await run_program(*come(addr[1], key_file, *shared[:-2], "-O", "exit")) == (
                0,
                "Exit request sent.\r\n",
            )

    asyncio.run(run())


@pytest.mark.parametrize("what", ["sftp", "link", "stdio_forward", "remote_forward"])
def test_visitor_gets_no_other_subsystem_and_no_forwarding(what: str, key_file: Path) -> None:
    async def run() -> None:
        async with listening(receive=Echo) as (listener, addr):
            there = f"127.0.0.1:{addr[1]}"
            command = {
                "sftp": come(addr[1], key_file, "-s", words=("sftp",)),
                "link": come(addr[1], key_file, "-s", words=("quarterdeck",)),
                "stdio_forward": come(addr[1], key_file, "-W", there),
                "remote_forward": come(
                    addr[1], key_file, "-N", "-R", f"0:{there}", "-o", "ExitOnForwardFailure=yes"
                ),
            }[what]
            status, _ = await run_program(*command)
            assert status == 255 and listener.counters["refused_request"] >= 1 and not listener.links

    asyncio.run(run())


def test_visitor_gets_no_terminal_and_no_agent_where_his_line_takes_them(
    key_file: Path, tmp_path: Path
) -> None:
    def authorise(key_line: str, username: str, addr: Addr) -> Login | None:
        login = admit_client(key_line, username, addr)
        return login and replace(login, without=frozenset({"pty", "agent-forwarding"}))

    async def run() -> None:
        seen: list[StockSession] = []

        def receive(visit: StockSession) -> Echo:
            seen.append(visit)
            return Echo(visit, at_once=0)

        (tmp_path / "agent").touch()
        async with listening(authorise=authorise, receive=receive) as (_, addr):
            status, text = await run_program(*come(addr[1], key_file, "-tt"))
            assert status == 255 and "PTY allocation request failed" in text
            with_agent = ("env", f"SSH_AUTH_SOCK={tmp_path}/agent", *come(addr[1], key_file, "-A"))
            assert (await run_program(*with_agent))[0] == 0
        assert seen[-1].terminal is None and seen[-1].agent is None

    asyncio.run(run())


def test_visitors_ssh_agent_is_reached_however_long_the_folder_for_temporary_files_is(
    key_file: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    long = socket_folder / ("x" * 150)
    long.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))

    async def run() -> None:
        seen: list[str | None] = []

        def receive(visit: StockSession) -> Echo:
            seen.append(visit.agent)
            return Echo(visit, at_once=0)

        path = socket_folder / "agent"
        agent = await asyncio.create_subprocess_exec(
            "ssh-agent", "-D", "-a", str(path), stdout=asyncio.subprocess.DEVNULL
        )
        try:
            await async_wait_until(path.exists)
            async with listening(receive=receive) as (_, addr):
                with_agent = ("env", f"SSH_AUTH_SOCK={path}", *come(addr[1], key_file, "-A"))
                assert (await run_program(*with_agent))[0] == 0
        finally:
            agent.kill()
            await agent.wait()
        assert seen[0] is not None and seen[0].startswith("/dev/shm/")

    asyncio.run(run())


def test_where_nobody_receives_there_are_no_visitors(key_file: Path) -> None:
    async def run() -> None:
        async with listening() as (listener, addr):
            status, _ = await run_program(*come(addr[1], key_file))
            assert status == 255 and listener.counters["visits"] == 0

    asyncio.run(run())


def test_visitor_who_asks_for_nothing_is_sent_away(key_file: Path) -> None:
    async def run() -> None:
        limits = Limits(login_timeout_s=1.0)
        async with listening(receive=Echo, limits=limits) as (listener, addr):
            status, _ = await run_program(*come(addr[1], key_file, "-N"), timeout_s=20)
            assert status == 255 and listener.counters["login_timeout"] + listener.counters["no_link"] == 1

    asyncio.run(run())


def test_link_over_a_socket_serves_both_ends_until_one_is_gone() -> None:
    async def run() -> None:
        here, there = socket.socketpair()
        login = admit_client(CLIENT.pub_openssh(), "operator", ("127.0.0.1", 1))
        assert login is not None
        served = await link_over_socket(here, login, ("127.0.0.1", 1), methods=METHODS, dialled=False)
        asking = await link_over_socket(there, login, ("127.0.0.1", 0), dialled=True)
        assert await asking.call(raw("echo"), "x" * 100_000) == "x" * 100_000
        assert [item async for item in asking.stream(raw_stream("count"), 3)] == [0, 1, 2]
        await asking.close()
        await asyncio.wait_for(served.wait_closed(), 60)

    asyncio.run(run())
