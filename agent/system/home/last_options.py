"""Stores the options of a node's last start, so that `qd spawn` and the console can restart it the same way."""

import logging
import os
from pathlib import Path

import msgspec

from agent.system.home.home import write_private

logger = logging.getLogger(__name__)

FILE = "options.json"


class LastOptions(msgspec.Struct, frozen=True):
    """The command-line options with which a node was last started."""

    kind: str | None = None
    """The node's kind. None if no options are stored."""
    words: dict[str, list[str]] = {}
    """The command-line arguments of each option, by option name."""

    @classmethod
    def read(cls, folder: Path) -> LastOptions:
        """Reads the options from a node's state folder. Returns empty options if the file is missing or damaged."""
        try:
            return msgspec.json.decode((folder / FILE).read_bytes(), type=cls)
        except (OSError, msgspec.MsgspecError) as error:
            logger.debug("no stored options for node %s: %s", folder.name, type(error).__name__)
            return cls()

    def write(self, folder: Path) -> None:
        """Saves the options, if they have changed."""
        if self != LastOptions.read(folder):
            write_private(folder / FILE, msgspec.json.encode(self) + b"\n")

    def not_in_environment(self) -> dict[str, list[str]]:
        """Returns the stored options that no QD_* environment variable overrides."""
        return {name: argv for name, argv in self.words.items() if not os.environ.get(f"QD_{name.upper()}")}
