"""The settings that `qd deploy` writes into the config.toml of a host's agent.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

import re
import socket
from pathlib import Path

from agent.system.files.folder_owner import acting_as, agent_owner_of
from agent.text.textfiles import decode_text
from tui.deploy.installer.agent_service import read_bytes, write_atomically
from tui.deploy.installer.host_order import InstallError, Order

SSH_PORT = 22
OWN_PORT_LINE = re.compile(r"^ssh_port = (\d+)  # from qd deploy\n", re.MULTILINE)
PORT_SET = re.compile(r"^\s*[\"']?ssh_port\b", re.MULTILINE)


class ConfigFile:
    """Reads and writes the agent's config.toml, and computes its new content from the settings of a deployment."""

    def __init__(self, file: Path, order: Order) -> None:
        self.file = file
        self.order = order

    def read(self) -> str:
        try:
            with acting_as(agent_owner_of(self.file)):
                return decode_text(read_bytes(self.file))
        except FileNotFoundError:
            return ""
        except ValueError as error:
            raise InstallError(f"{self.file}: {error}") from error

    def write(self, text: str) -> None:
        """Replaces the file, unless it already has this text."""
        if text != self.read():
            with acting_as(agent_owner_of(self.file)):
                write_atomically(self.file, text)

    def wanted(self) -> str:
        """Returns the text of config.toml with the requested `max_role`, `bind`, `metrics` and `ssh_port` applied.

        An ssh port from an earlier deployment is kept while it is open, because sshd may listen on several ports.
        """
        config = with_setting(self.read(), "max_role", self.order.get("max_role"))
        config = with_setting(config, "bind", self.order.get("bind"))
        config = with_setting(config, "metrics", self.order.get("metrics"))
        before = OWN_PORT_LINE.search(config)
        if before and is_open(int(before[1])):
            return config
        return with_ssh_port(config, self.order.get("ssh_port"))


def is_open(port: int) -> bool:
    """Returns True if something listens at the port of this host's loopback address."""
    with socket.socket() as sock:
        sock.settimeout(1.0)
        return sock.connect_ex(("127.0.0.1", port)) == 0


def with_ssh_port(config: str, port: int | None) -> str:
    """Returns a config.toml text with `ssh_port` set, unless `port` is None or the admin has set the port manually."""
    if port is None:
        return config
    rest = OWN_PORT_LINE.sub("", config)
    is_set_manually = PORT_SET.search(rest) is not None
    if is_set_manually or port == SSH_PORT:
        return rest
    return f"ssh_port = {port}  # from qd deploy\n{rest}"


def with_setting(config: str, key: str, value: str | None) -> str:
    """Returns a config.toml text with `key` set to `value`. None changes nothing; an empty string removes the key."""
    if value is None:
        return config
    line = f'{key} = "{value}"\n' if value else ""
    return _line_of(key).sub(line, config) if _line_of(key).search(config) else line + config


def setting(config: str, key: str) -> str | None:
    """Returns the string or integer value of `key` in a config.toml text, as a string; None if unset."""
    line = _line_of(key).search(config)
    if line is None:
        return None
    value = re.search(r"=\s*(?:[\"'](.*?)[\"']|(\d+))", line[0])
    if value is None:
        return None
    return value[1] or value[2]


def _line_of(key: str) -> re.Pattern[str]:
    return re.compile(rf"^[ \t]*[\"']?{key}[\"']?[ \t]*=.*\n?", re.MULTILINE)
