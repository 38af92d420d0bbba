"""Stores the host keys of remote agents, which are pinned on first use."""

import base64
import contextlib
from collections.abc import Collection

from agent.protocol.settings.option_parsers import host_port
from agent.system.home import Home, write_private
from discovery.errors import LocalError
from discovery.identity import id_text, node_id, openssh_line
from discovery.member import Addr, addr_text


class KnownAgents:
    """The file `config/known_agents`, with one pinned host key per line: `HOST:PORT ssh-ed25519 AAAA…`."""

    def __init__(self, home: Home) -> None:
        self.path = home.config / "known_agents"

    def get(self, addr: Addr) -> bytes | None:
        """Returns the pinned 32-byte key of an address, if there is one."""
        for line in self._lines():
            fields = line.split()
            if len(fields) >= 3 and fields[0] == addr_text(addr) and fields[1] == "ssh-ed25519":
                try:
                    return base64.b64decode(fields[2], validate=True)[-32:]
                except ValueError:
                    raise LocalError(
                        f"{self.path}: the key of {fields[0]} is damaged; remove its line"
                    ) from None
        return None

    def addresses(self) -> list[Addr]:
        """Returns the addresses of known agents, oldest first. Skips lines without an address."""
        addresses = []
        for line in self._lines():
            with contextlib.suppress(ValueError, IndexError):
                addresses.append(host_port(line.split()[0]))
        return addresses

    def ports(self, host: str) -> list[int]:
        """Returns the ports of known agents on `host`."""
        endpoints = (line.split()[0].rpartition(":") for line in self._lines() if line.strip())
        ports = {int(port) for name, _, port in endpoints if name.strip("[]") == host and port.isdigit()}
        return sorted(ports)

    def add(self, addr: Addr, pub: bytes) -> None:
        self._write([*self._lines(), f"{addr_text(addr)} {openssh_line(pub)}"])

    def pin(self, addr: Addr, pub: bytes) -> None:
        """Pins a verified key for an address, replacing any earlier key."""
        if self.get(addr) != pub:
            self.drop(addr)
            self.add(addr, pub)

    def drop(self, addr: Addr) -> None:
        """Removes the pinned key of an address."""
        lines = self._lines()
        remaining = [line for line in lines if line.split()[:1] != [addr_text(addr)]]
        if remaining != lines:
            self._write(remaining)

    def drop_nodes(self, nodes: Collection[str]) -> None:
        """Removes the pinned keys of the nodes with these ids."""
        if not nodes:
            return
        for addr in self.addresses():
            pub = self.get(addr)
            if pub is not None and id_text(node_id(pub)) in nodes:
                self.drop(addr)

    def _lines(self) -> list[str]:
        try:
            return self.path.read_text("utf-8-sig", "replace").splitlines()
        except FileNotFoundError:
            return []

    def _write(self, lines: list[str]) -> None:
        write_private(self.path, "".join(f"{line}\n" for line in lines).encode())
