"""Run files of a node: they tell other processes of this home that the node runs, and where."""

from __future__ import annotations

import base64
import contextlib
import os

import msgspec
import psutil

from agent.context.node_context import NodeContext
from agent.core.settings.config import Settings
from agent.process.home import Boot, Home, RunEntry, write_private
from agent.process.home.last_options import LastOptions
from agent.process.shutdown import Shutdown
from discovery.errors import LocalError
from discovery.identity import id_text
from discovery.member import addr_text


class RunFiles:
    """Run files of one node, removed at its end. An update leaves them to the process that follows."""

    def __init__(self, settings: Settings, home: Home, life: Shutdown) -> None:
        self._mesh = settings.mesh
        self._home = home
        self._life = life
        self._name: str | None = None
        """Of the node, once the files are written."""

    def write(self, context: NodeContext) -> None:
        """Writes the files. LocalError when the disk refuses, unless the node has started read-only."""
        start = psutil.Process().create_time()
        entry = RunEntry(
            pid=os.getpid(),
            start=start,
            boot=Boot.of(os.getpid(), start),
            id=id_text(context.id),
            pub=base64.b64encode(context.identity.pub).decode(),
            name=context.name,
            mesh=context.mesh,
            kind=context.settings.kind,
            addr=addr_text(context.local_addr),
            build=context.build,
        )
        self._name = context.name
        options = LastOptions(context.settings.kind, context.settings.words)
        with contextlib.suppress(OSError):  # a full disk is reported below
            options.write(context.place.path)
        for path in self._home.run_files(self._mesh, context.name):
            try:
                write_private(path, msgspec.json.encode(entry) + b"\n")
            except OSError as why:
                if context.place.read_only:
                    continue  # the node is of use to other hosts all the same
                raise LocalError(
                    f"run file {path}: {why.strerror}; it needs a writable disk with free space"
                ) from why

    def close(self) -> None:
        """Removes the files, unless another process takes this one's place."""
        if self._name is None or self._life.replacing:
            return
        for path in self._home.run_files(self._mesh, self._name):
            with contextlib.suppress(OSError):
                path.unlink()
