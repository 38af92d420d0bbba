"""Plays the rows of `second_mesh_table.py` through the CLI, or through the console in a real terminal."""

import contextlib
import re
import subprocess
import time
from collections.abc import Iterator

from tests.fleet.terminal import Terminal
from tests.hosts.second_mesh_table import PLACEHOLDERS, Action, Read
from tests.hosts.two_sites import WAIT_S, Row, TwoSites, Witness
from tests.waiting import wait_until

EMPTY_FILTER = "nothing-matches"
TABLE_PANEL = re.compile(r"^(?:╭─|┏━) (?!Problems)(.*?)^[╰┗]", re.MULTILINE | re.DOTALL)
"""The first panel other than Problems, from its title on."""


class Cli:
    """Runs commands on the operator's machine; with `key`, as the owner of that key file."""

    def __init__(self, sites: TwoSites, key: str | None = None) -> None:
        self.sites = sites
        self._setup = f'qd() {{ command qd "$1" --operator-key {key} "${{@:2}}"; }}; ' if key else ""

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        return self.sites.operator.shell(self._setup + line)

    def read(self, read: Read) -> None:
        """Waits until the command succeeds and prints the data. Agents read some of it only periodically."""
        attempts = []

        def prints_data() -> bool:
            done = self.run(str(read.command))
            attempts.append(f"exit {done.returncode}\n{done.stdout[-3000:]}{done.stderr}")
            return done.returncode == 0 and re.search(read.pattern, done.stdout, re.MULTILINE) is not None

        wait_until(prints_data, lambda: f"`{read.command}` prints {read.pattern}: {attempts[-1]}", WAIT_S)

    def act(self, action: Action) -> None:
        line = re.sub(r"\{(\w+)\}", lambda match: self._placeholder(match[1]), str(action.command))
        done = self.run(line)
        print(done.stdout, done.stderr)  # pytest shows it if the effect is missing
        assert done.returncode == 0, line

    def _placeholder(self, name: str) -> str:
        values = wait_until(lambda: PLACEHOLDERS[name](self.sites), f"shop has a value for {name}", WAIT_S)
        return str(values[0])


class Console:
    """Types into an open console."""

    def __init__(self, sites: TwoSites, terminal: Terminal) -> None:
        self.sites = sites
        self.terminal = terminal

    def shows(self, pattern: str) -> None:
        self.terminal.until(
            lambda screen: bool(re.search(pattern, screen, re.MULTILINE)), f"has {pattern}", WAIT_S
        )

    def table_shows(self, pattern: str) -> None:
        """Ignores the panels around the table, whose events and problems name the same hosts and services."""

        def is_in_table(screen: str) -> bool:
            panel = TABLE_PANEL.search(screen)
            return panel is not None and re.search(pattern, panel[1], re.MULTILINE) is not None

        self.terminal.until(is_in_table, f"has {pattern} in its table", WAIT_S)

    def visit(self, locator: str) -> None:
        """Opens a view by way of an empty one, so that no row of the previous view is mistaken for one of this."""
        self.terminal.keys(":", f"secrets {EMPTY_FILTER}", "Enter")
        self.shows(f"Secrets 0 .*{EMPTY_FILTER}")
        self.terminal.keys(":", locator, "Enter")
        self.terminal.shows_not(EMPTY_FILTER, WAIT_S)

    def select(self, locator: str, row: str) -> None:
        """Opens a view with exactly one row, which has the text `row` outside the filter."""
        self.visit(locator)
        self.table_shows(r"\A\w+ 1 ")  # the title of the table's panel counts the rows
        self.shows(rf"(?<![=:]){row}")

    def read(self, read: Read) -> None:
        assert read.locator is not None
        if read.keys:
            self.select(read.locator, "shop-2")
            self.terminal.keys(*read.keys)
        else:
            self.visit(read.locator)
        if read.keys or read.locator == "map":
            self.shows(read.pattern)
        else:
            self.table_shows(read.pattern)

    def act(self, action: Action) -> None:
        assert action.key is not None
        self.select(action.locator, action.row)
        self.terminal.keys(":", action.key, "Enter")
        for text, *keys in action.dialog:
            self.terminal.shows(text, timeout_s=WAIT_S)
            # A confirmation discards an Enter that was pressed before a warning arrived.
            self.terminal.shows_not("Querying the hosts", WAIT_S)
            self.terminal.keys(*keys)


@contextlib.contextmanager
def open_console(sites: TwoSites, key: str | None = None) -> Iterator[Console]:
    """Opens `qd` as a user does, and waits for the hosts of `lab`."""
    flags = f"--operator-key {key}" if key else ""
    with sites.operator.terminal(f"EDITOR=~/edit qd {flags}") as terminal:
        terminal.shows("lab-2")
        yield Console(sites, terminal)
    wait_until(lambda: not sites.operator.left_running(), "the console has ended", WAIT_S)


class AuditTail:
    """The entries that a mesh's audit gains from now on."""

    def __init__(self, witness: Witness) -> None:
        self._witness = witness
        self._known = {row["op_id"] for row in witness.rows("audit")}

    def entries(self, **fields: object) -> list[Row]:
        return [row for row in self._witness.rows("audit", **fields) if row["op_id"] not in self._known]


def play(driver: Cli | Console, row: Read | Action) -> None:
    """Plays one row, and asserts its result."""
    if row.prepare:
        row.prepare(driver.sites)
    try:
        if isinstance(row, Read):
            driver.read(row)
        else:
            _play_action(driver, row)
    except AssertionError:
        if isinstance(driver, Console):
            print(driver.terminal.screen)
            driver.terminal.keys("Escape")  # an open dialog would fail all later rows too
            time.sleep(1)  # a key right after Escape would be read as Alt+key
        raise
    finally:
        if row.clean_up:
            row.clean_up(driver.sites)


def _play_action(driver: Cli | Console, action: Action) -> None:
    sites = driver.sites
    lab_audit = AuditTail(sites.lab)
    shop_audit = AuditTail(sites.shop)
    before = action.changes(sites) if action.changes else None

    driver.act(action)

    def is_in_audit() -> bool:
        taken = {row["op"] for row in shop_audit.entries() if row["result"] not in ("refused", "failed")}
        return taken.issuperset((action.verb, *action.also_sends))

    if action.is_audited:
        wait_until(
            is_in_audit, lambda: f"the audit of shop has {action.verb}: {shop_audit.entries()}", WAIT_S
        )
    if action.changes:
        wait_until(lambda: action.changes(sites) != before, f"{action.name} changes {before}", WAIT_S)
    if action.effect:
        wait_until(lambda: action.effect(sites), f"{action.name} has its effect", WAIT_S)
    assert lab_audit.entries() == []
