"""Reads the table headers that commands print into a pipe. Scripts select columns by position, so a new column goes last."""

import json
import re
from collections.abc import Callable

TABLE_COMMANDS = (
    "alerts",
    "audit",
    "chains",
    "changes",
    "checks",
    "contacts",
    "daemons",
    "du n1:/etc",
    "failures",
    "jobs",
    "jobs show {job}",
    "meshes",
    "nodes",
    "operators",
    "orders",
    "patches n1 --refresh",
    "reach {address}",
    "search web",
    "secrets",
    "services",
    "specs",
    "top",
    "view fleet",
)
"""Commands that print a table for the stored home on any machine. The rows of `disks`, `hardware` and `unwatched` depend on
the machine; `surface.declared_columns` covers those commands and all other views."""
_HEADER = re.compile(r"[A-Z0-9 %/_-]*[A-Z]  [A-Z0-9 %/_-]+")


def piped_headers(command: str, qd: Callable[..., str]) -> list[list[str]]:
    """Returns the column titles of each table that a command prints. `qd` takes arguments and returns standard output."""
    if "{job}" in command:
        jobs = json.loads(qd("jobs", "--json"))
        command = command.format(job=jobs[0]["id"])
    if "{address}" in command:
        page = json.loads(qd("node", "n1", "--json"))
        command = command.format(address=page["node"]["addr"])
    lines = qd(*command.split()).splitlines()
    return [re.split(r" {2,}", line.strip()) for line in lines if _HEADER.fullmatch(line)]
