"""Tunnels a connection to a host's agent through an ssh login, for a machine that can't reach the agent's port.

The login runs a small program in the agent's Python, which copies between its standard streams and the agent's port. So it
needs neither root nor an sshd that forwards ports. The bytes are the same as on a direct connection: the agent presents its
key and authenticates the operator's key, and the ssh login grants no role.
"""

import asyncio
import logging
import os
import shlex
import signal
import socket
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from typing import IO

from discovery.error_log import log_and_ignore
from discovery.errors import Unreachable
from discovery.member import Addr
from tui.client.ssh.openssh import FOREGROUND, UNATTENDED, UNSHARED, jump_options, option_args, ssh_settings
from tui.client.ssh.ssh_failure import reject_changed_key_options, ssh_failure
from tui.keys.known_hosts import SshLogin

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 5
"""ssh's ConnectTimeout for a host that is reached without a jump host or proxy."""
LOGIN_TIMEOUT_S = 30.0
"""Timeout for the whole ssh login, including the time to touch a hardware key."""
READY = b"quarterdeck: ready"
NO_AGENT = b"quarterdeck: no agent"
LINE_MAX = 4096
NESTED_LOGIN_VARIABLE = "QD_IN_SSH_CARRIER"
"""Environment variable that is set for the ssh child to prevent endless recursion: ssh's ProxyCommand may be `qd
connect`, which would start ssh again."""
RELAY_SCRIPT = f"""\
import os, socket, sys, threading
timeout_s = 4
for host, port in zip(sys.argv[1::2], sys.argv[2::2]):
    try:
        agent = socket.create_connection((host, int(port)), timeout_s)
        if agent.recv(1, socket.MSG_PEEK):
            break
    except TimeoutError:
        timeout_s = 1  # a frozen agent is silent at all its addresses
    except OSError:
        pass
else:
    sys.exit(print(chr(10) + "{NO_AGENT.decode()}"))
agent.settimeout(None)
agent.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
def copy(source, sink):
    try:
        while data := os.read(source, 65536):
            while data:
                data = data[os.write(sink, data):]
    finally:
        os._exit(0)
print(chr(10) + "{READY.decode()}", flush=True)
threading.Thread(target=copy, args=(0, agent.fileno())).start()
copy(agent.fileno(), 1)
"""
"""Python script that runs on the host, and copies bytes between its standard streams and the agent's port.

Its arguments are the host and port pairs to try. Its status line starts with a newline, because shell startup files may
have printed text before.
"""


class SshCarrier:
    """An ssh child process that tunnels a connection to a host's agent.

    After `open`, `sock` is connected to the agent. If the parent is killed, ssh sees the end of its input and exits, as
    does the script on the host.
    """

    def __init__(self, login: SshLogin) -> None:
        self._login = login
        self._jump = ""
        self._process: subprocess.Popen[bytes] | None = None
        self.sock, self._far_end = socket.socketpair()
        self.sock.setblocking(False)

    async def open(self, addrs: Sequence[Addr]) -> None:
        """Starts ssh, and waits until the agent responds at one of `addrs`, as seen from its host.

        Raises Unreachable.
        """
        try:
            if NESTED_LOGIN_VARIABLE in os.environ:
                self._far_end.close()
                raise Unreachable(f"ssh {self._login.to}: not tried, because this is part of another login")
            with tempfile.TemporaryFile() as errors, self._far_end:
                settings = await asyncio.to_thread(ssh_settings, self._login.to, self._login.options)
                self._jump = settings.get("proxyjump", "")
                command = await asyncio.to_thread(_ssh_argv, self._login, settings, addrs)
                far_end = self._far_end.fileno()
                self._process = subprocess.Popen(  # noqa: ASYNC220 (`close` has to end it without a wait)
                    command,
                    stdin=far_end,
                    stdout=far_end,
                    stderr=errors,
                    env=os.environ | {NESTED_LOGIN_VARIABLE: "1"},
                    start_new_session=True,
                )
                self._far_end.close()
                logger.debug("ssh %s: started process %d", self._login.to, self._process.pid)
                async with asyncio.timeout(LOGIN_TIMEOUT_S):
                    await self._await_greeting(errors)
        except BaseException as error:
            self.sock.close()
            self.close()
            if isinstance(error, OSError):
                reason = error.strerror or f"no login within {LOGIN_TIMEOUT_S:g} s"
                raise Unreachable(f"ssh {self._login.to}: {reason}") from error
            raise

    async def _await_greeting(self, errors: IO[bytes]) -> None:
        """Waits for the remote script's READY line, or raises Unreachable.

        Reads byte by byte, because the data after that line belongs to the agent's protocol.
        """
        loop = asyncio.get_running_loop()
        line = b""
        with log_and_ignore(logger, "reading from ssh", ConnectionError):
            while byte := await loop.sock_recv(self.sock, 1):
                if byte != b"\n":
                    line = line[-LINE_MAX:] + byte
                elif line == READY:
                    return
                elif line == NO_AGENT:
                    raise Unreachable(
                        f"ssh {self._login.to}: the host is up, but its agent doesn't respond; "
                        "`qd doctor` there shows why, and `qd deploy` repairs it"
                    )
                else:
                    line = b""
                    await asyncio.sleep(0)  # lets the timeout end a login that never stops printing

        errors.seek(0)
        stderr = errors.read().decode(errors="backslashreplace")
        raise Unreachable(f"ssh {self._login.to}: {ssh_failure(stderr, stderr, self._jump).text}")

    def close(self) -> None:
        """Kills ssh together with its child processes, such as the ssh for a jump host."""
        process = self._process
        self._process = None
        if process is not None:
            with log_and_ignore(logger, "killing ssh", OSError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            logger.debug(
                "ssh %s: process %d ended with status %s", self._login.to, process.pid, process.returncode
            )


def _ssh_argv(login: SshLogin, settings: Mapping[str, str], addrs: Sequence[Addr]) -> list[str]:
    # ssh uses the first value of each option, so the operator can override only those after `login.options`.
    options = [*UNSHARED, "ClearAllForwardings=yes", "SessionType=default", "RequestTTY=no", *FOREGROUND]
    options += reject_changed_key_options(settings.get("stricthostkeychecking", ""))
    jump = settings.get("proxyjump")
    if jump:
        options += jump_options(jump)
    options += login.options
    if not jump and "proxycommand" not in settings:
        options.append(f"ConnectTimeout={CONNECT_TIMEOUT_S}")
    options += UNATTENDED

    # In hexadecimal, the script passes through every login shell unchanged.
    program = f'exec(bytes.fromhex("{RELAY_SCRIPT.encode().hex()}"))'
    remote_argv = [login.python, "-I", "-S", "-c", program]
    for host, port in addrs:
        remote_argv += [host, str(port)]
    return ["ssh", *option_args(options), "--", login.to, shlex.join(remote_argv)]
