"""Runs the console, or one `qd` command, for a user who logs in to an agent with a standard ssh client.

`agent.exec.ssh_console` starts this process without a home or a key. The parent agent serves all requests, with the
permissions of the key that logged in. Operations, and other hosts' logs and processes, require the user's ssh-agent
for signing, forwarded with `ssh -A`.
"""

import os
import sys

from agent.system.runtime.startup_interrupt import StartupInterrupt
lazy from agent.protocol.api.nodes import HELLO
lazy from agent.system.home import Home
lazy from discovery.links import Login, agent_keys, link_over_socket
lazy from discovery.rpc import Empty
lazy from tui.cli.commands.interactive.console import LazySigner
lazy from tui.cli.commands.interactive.plain import run_prompt_loop, supports_full_screen
lazy from tui.client import attach
lazy from tui.client.client import Client
lazy from tui.client.dial.ticket_signer import TicketSigner
lazy from tui.console.app import QuarterdeckApp
lazy from tui.console.options import ConsoleOptions

with StartupInterrupt():
    import asyncio
    import fcntl
    import shlex
    import socket
    import termios
    from collections.abc import Sequence

    import click
    import msgspec

    from agent.protocol.lists import LISTS
    from discovery.errors import Unreachable
    from tui.cli.common import scoped
    from tui.cli.program import COMMANDS, SECTIONS, command_first, is_locator
    from tui.cli.program import main as qd
    from tui.cli.run_command import run_command
    from tui.cli.sandbox import confine
    from tui.cli.unprintable import replace_unprintable
    from tui.exit_codes import NOT_AUTHORISED, USAGE
    from tui.ops.scope import Scope, print_notice


REQUEST_MAX_BYTES = 64 * 1024
RESPONSE_TIMEOUT_S = 10.0
PROGRAM_NAMES = ("qd", "quarterdeck")
READ_COMMANDS = frozenset(
    {
        *(spec.command_name for spec in LISTS.values() if spec.command_name),
        "status",
        "check",
        "service",
        *("nodes", "node", "meshes", "logs", "events", "audit", "view", "history", "tail", "search"),
    }
)
"""Read-only commands that are available over ssh."""
WRITE_COMMANDS = (
    frozenset({*SECTIONS["Services, containers and daemons"], *SECTIONS["Alerts"], *SECTIONS["Nodes"]})
    - READ_COMMANDS
)
"""Commands that send operations and are available over ssh, because they need no file, home or other program."""
WRITE_SUBCOMMANDS = {
    "checks": {"add", "remove", "pause", "resume"},
    "contacts": {"add", "remove"},
    "secrets": {"set", "remove"},
    "jobs": {"pause", "resume", "cancel"},
    "orders": {"withdraw"},
    "meshes": {"forget"},
    "operators": {"grant", "revoke"},
}
"""The subcommands that send operations, by the list command that they belong to."""
REFUSED_OPTIONS = ("--home", "--via", "--attach", "--operator-key", "--export")
"""Options that are refused over ssh, because they name local files or other agents."""


class ParentAgentLink:
    """The connection to the agent that started this process."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control

    async def client(self) -> Client:
        """Opens a connection to the parent agent. Raises Unreachable if the agent has stopped or refuses it."""
        sock = await asyncio.to_thread(self._request_socket)
        login = Login("member", None, None, "", None, "")
        link = await link_over_socket(sock, login, ("127.0.0.1", 0), dialled=True)
        try:
            client = Client(link, await link.call(HELLO, Empty(), RESPONSE_TIMEOUT_S))
        except BaseException:
            await link.close()
            raise
        client.add_ticket = TicketSigner(client, Home.open(None), None).add_to
        return client

    def _request_socket(self) -> socket.socket:
        try:
            self._control.send(b"link")
            message, fds, _, _ = socket.recv_fds(self._control, 16, 1)
        except OSError as error:
            raise Unreachable(
                f"the agent that you are connected to has stopped: {error.strerror or error}"
            ) from error
        if not fds:
            raise Unreachable(
                f"the agent that you are connected to allows no more connections ({message.decode() or 'gone'})"
            )
        return socket.socket(fileno=fds[0])


def main() -> int:
    """Reads the session request from the parent agent, enters the sandbox, runs the request, and returns the exit status."""
    control = socket.socket(fileno=int(sys.argv[-1]))
    control.settimeout(RESPONSE_TIMEOUT_S)
    request = msgspec.json.decode(control.recv(REQUEST_MAX_BYTES))
    if os.isatty(0):
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    # This loads the SSH library before the sandbox, which would stop its search for a shared library.
    attach.ssh_session_client = ParentAgentLink(control).client
    confine(request["private"], filter(None, [os.environ.get("SSH_AUTH_SOCK")]))
    return serve(request["words"] or "")


def serve(text: str) -> int:
    """Runs the console or the `qd` command that the ssh command line names, and returns the exit status."""
    replace_unprintable()
    try:
        words = shlex.split(text)
    except ValueError as error:
        print_notice(f"qd: {text!r}: {error}; check the quotes")
        return USAGE
    if words and words[0] in PROGRAM_NAMES:
        words = words[1:]
    command, *arguments = command_first(words)
    if command == "console":
        return run_command(console, arguments, "qd", command)
    if is_locator(command) and command not in COMMANDS:
        return run_command(console, [command, *arguments], "qd", "console")
    return run([command, *arguments])


def run(words: Sequence[str]) -> int:
    """Runs one command of `qd`, if it is allowed here, and returns its exit status."""
    command, *arguments = command_first(words)
    for word in arguments:
        if word.partition("=")[0] in REFUSED_OPTIONS:
            print_notice(
                f"qd: {word}: not available over ssh; only this agent can be queried, and no files are read or written"
            )
            return USAGE
    needs_signature = command in WRITE_COMMANDS or not WRITE_SUBCOMMANDS.get(command, set()).isdisjoint(
        arguments
    )
    if needs_signature and "SSH_AUTH_SOCK" not in os.environ:
        print_notice(
            f"qd: {command}: needs your ssh-agent, which signs commands; connect again with `ssh -A`"
        )
        return NOT_AUTHORISED
    if command not in READ_COMMANDS | WRITE_COMMANDS:
        available = ", ".join(sorted(READ_COMMANDS))
        print_notice(
            f"qd: {command}: not available over ssh. Without a command the console opens. Available commands: {available}"
        )
        return USAGE
    return qd([command, *arguments])


@click.command()
@click.argument("view", nargs=-1)
@scoped("read_only", "plain", reach=("mesh",))
def console(scope: Scope, view: tuple[str, ...]) -> int:
    """Runs the console on VIEW."""
    locator = " ".join(view)
    if scope.options["plain"] or not supports_full_screen():
        return run_prompt_loop(scope, locator, run)
    return asyncio.run(_console(scope, locator))


async def _console(scope: Scope, locator: str) -> int:
    assert attach.ssh_session_client is not None
    keys = await agent_keys()
    signer = LazySigner(scope.home, None)
    forwarding_hint = "connect with `ssh -A`, so that your ssh-agent can sign commands"
    options = ConsoleOptions(
        locator=locator,
        mesh=scope.mesh,
        visiting=True,
        read_only=scope.options["read_only"] or not keys,
        unlocked_by=ConsoleOptions.unlocked_by if keys else forwarding_hint,
        rights=signer.rights if keys else None,
    )
    app = QuarterdeckApp(attach.ssh_session_client, signer.send, options)
    status = await app.run_async()
    return status if isinstance(status, int) else app.return_code or 0


if __name__ == "__main__":
    sys.exit(main())
