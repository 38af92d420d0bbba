"""Sends the `copy` and `compare` ops of one `qd copy` to its hosts."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from agent.protocol.api.commands import CopiedFile, ExecItem
from agent.system.home import Home
from tui.keys.signers import Fields, Signer
from tui.model.ops.rolling_state import NOT_TRIED, not_tried_text
from tui.ops.copy_source import CopySource
from tui.ops.exec_many import MAX_CONCURRENT_STARTS, ExecResult, exec_on, exec_on_all
from tui.ops.sender import Target
lazy from tui.ops.access_probe import probe_access

MAX_PARALLEL_HOSTS = 16


@dataclass
class HostCopy:
    """The progress and outcome of a copy or comparison on one host."""

    target: Target
    outcome: ExecResult = field(default_factory=lambda: _refused(None, None))
    files: dict[str, CopiedFile] = field(default_factory=dict)
    """The entries that the host has written or compared, by their name in the manifest."""
    received: int = 0

    @property
    def is_done(self) -> bool:
        return self.outcome["result"] == "done"


@dataclass
class Copier:
    """Sends `source` to hosts, to copy or compare it. `fields` are the op's other arguments."""

    source: CopySource
    fields: Fields
    signer: Signer
    home: Home
    on_progress: Callable[[int], None] = lambda received: None
    """Called with the number of further bytes that a host has received."""
    _start_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_CONCURRENT_STARTS))

    async def send_together(self, verb: str, targets: Sequence[Target]) -> list[HostCopy]:
        hosts = [HostCopy(target) for target in targets]
        await exec_on_all(len(hosts), lambda index: self._send(verb, hosts[index]), MAX_PARALLEL_HOSTS)
        return hosts

    async def copy_in_turn(self, targets: Sequence[Target]) -> list[HostCopy]:
        """Copies to one host at a time. Stops at the first failure, unless that host was already known to be offline."""
        hosts = [HostCopy(target) for target in targets]
        stop_reason = ""
        for host in hosts:
            if stop_reason:
                host.outcome = _refused(NOT_TRIED, stop_reason)
                continue
            await self._send("copy", host)
            name = host.target.name
            if host.outcome["result"] == "refused":
                stop_reason = not_tried_text(name)
            elif not host.is_done and not host.target.is_offline:
                stop_reason = f"not tried, because the outcome on {name} is unknown"
        return hosts

    async def _send(self, verb: str, host: HostCopy) -> ExecResult:
        target = host.target
        source = self.source

        async def on_item(item: ExecItem) -> None:
            if "done" in item:
                self.on_progress(item["done"] - host.received)
                host.received = item["done"]
            for file in item.get("files", ()):
                host.files[file.get("name", "")] = file

        fields = {
            **self.fields,
            "hash": source.hash,
            "manifest_size": len(source.manifest),
            "size": source.size,
        }
        if verb == "copy" and "confirm" in fields:
            fields |= await probe_access(self.home, target)
        # The host downloads the files by calling back over the same connection.
        target.client.link.methods = {**target.client.link.methods, **source.methods()}
        host.outcome = await exec_on(verb, target, self.signer, fields, on_item, self._start_slots)
        return host.outcome


def _refused(code: str | None, reason: str | None) -> ExecResult:
    return {"result": "refused", "reason": reason, "code": code, "op_id": None}
