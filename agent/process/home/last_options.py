"""Options of a node's last start, kept in its folder, so that `qd spawn` and the console start the node again as it ran."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from agent.process.home.home import write_private

FILE = "options.json"


class LastOptions(msgspec.Struct, frozen=True):
    """Options of the last start. `words`: those of a command line, by the name of the option."""

    kind: str | None = None
    """None for a node that an earlier version started."""
    words: dict[str, list[str]] = {}

    @classmethod
    def read(cls, folder: Path) -> LastOptions:
        """Returns the options of the node in this folder; none if the file is missing or damaged."""
        try:
            return msgspec.json.decode((folder / FILE).read_bytes(), type=cls)
        except (OSError, msgspec.MsgspecError):
            return cls()

    def write(self, folder: Path) -> None:
        """Saves the options, if they have changed."""
        if self != LastOptions.read(folder):
            write_private(folder / FILE, msgspec.json.encode(self) + b"\n")

    def not_in_environment(self) -> dict[str, list[str]]:
        """Returns the words of the options that no variable of this process sets."""
        return {name: words for name, words in self.words.items() if not os.environ.get(f"QD_{name.upper()}")}
