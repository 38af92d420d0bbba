"""Breaks an alert's one-line text, which tables and programs use, into short lines for a phone. Pure."""

import re

_CLAUSES = {
    "; its daemons: ": "\nDaemons: ",
    "; flapping, ": "\nThis alert is flapping: ",
    "; no answer from ": "\nThere is no answer from ",
    "; it was down ": "\nIt was down ",
    "; this affects ": "\nThis affects ",
    "; not started: ": "\nNot started: ",
    "; started by ": "\nStarted by ",
    "; not fetched: ": "\nNot fetched: ",
    "; unchanged: ": "\nUnchanged: ",
    "; left out: ": "\nLeft out: ",
    ". The duration is unknown": "\nThe duration is unknown",
    " is down: on ": " is down on ",
    " hosts done; ": " hosts done\n",
}
"""Replacements that give a clause its own line. Other semicolons stay, because they may be part of a quoted log line."""
_PREAMBLE = re.compile(r"((?:Still firing|Delayed notification|All hosts were down).*?)[:.] ")
_VERB = re.compile(r" (is|has|hangs|failed|restarted|runs|could)\b")


def summary_lines(text: str) -> list[str]:
    """Splits an alert's text into short lines, such as `shop on web-1 has failed` and `Reason: exit status 1`."""
    preamble = _PREAMBLE.match(text)
    if preamble:
        return [preamble[1], *_statement_lines(text[preamble.end() :])]
    return _statement_lines(text)


def _statement_lines(text: str) -> list[str]:
    for clause, replacement in _CLAUSES.items():
        text = text.replace(clause, replacement, 1)
    first, *others = text.split("\n")
    statement, _, cause = first.partition(": ")
    # Without a verb, the colon follows only a name, as in `web-1: mem 95%`.
    if cause and _VERB.search(statement):
        return [statement, f"Reason: {cause}", *others]
    return [first, *others]
