"""Saved views. The file has one bookmark per line: a locator, or `NAME = LOCATOR`."""

import re
from pathlib import Path

from agent.views.registry import VIEWS
from tui.console.preference_file import read_lines, write_lines

BOOKMARK_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}", re.ASCII)


class Bookmarks:
    """The views and filters that the user has bookmarked. Each change is saved at once and returns a status message."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self.plain: list[str] = []
        self.named: dict[str, str] = {}
        for line in read_lines(path):
            name, separator, locator = line.partition(" = ")
            if separator and BOOKMARK_NAME.fullmatch(name) and name not in VIEWS:
                self.named[name] = locator.strip()
            else:
                self.plain.append(line)

    def toggle(self, locator: str) -> str:
        if locator in self.plain:
            self.plain = [other for other in self.plain if other != locator]
            return self._save("bookmark removed")
        self.plain.append(locator)
        return self._save("bookmarked")

    def toggle_named(self, name: str, locator: str) -> str:
        if self.named.get(name) == locator:
            del self.named[name]
            return self._save("bookmark removed")
        self.named[name] = locator
        return self._save("bookmarked")

    def _save(self, message: str) -> str:
        named_lines = [f"{name} = {locator}" for name, locator in self.named.items()]
        caveat = write_lines(self._path, [*self.plain, *named_lines])
        return f"{message} {caveat}".rstrip()
