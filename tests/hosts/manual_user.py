"""Runs commands exactly as the manual prints them."""

import re

from tests.fleet.terminal import Terminal
from tests.hosts.operator_machine import Operator
from tests.manual import MANUAL, printed_lines


class User:
    """A reader of the manual, who types its commands on the operator's machine."""

    def __init__(self, operator: Operator, text: str = MANUAL) -> None:
        self._operator = operator
        self._printed = printed_lines(text)
        self.typed: list[str] = []

    def _filled(self, line: str, values: dict[str, str]) -> str:
        assert line in self._printed, f"no page has this line: {line}"
        self.typed.append(line)
        return re.sub(r"\w+", lambda word: values.get(word[0], word[0]), line)

    def types(self, line: str, flags: str = "", **values: str) -> str:
        """Returns the output of a printed line, which has to succeed. `values` replace words such as NODE. `flags` only
        shorten its waits."""
        return self._operator.output(f"{self._filled(line, values)} {flags}")

    def opens(self, line: str, **values: str) -> Terminal:
        """Returns a terminal that runs a printed line."""
        return self._operator.terminal(self._filled(line, values))
