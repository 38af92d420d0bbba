"""Reads the files of nodes directly, without asking their agents: journals, versions of records, whole artifacts."""

import contextlib
import json
import sqlite3
import threading
from collections import Counter
from pathlib import Path

from agent.chain.record import Dispatched, Record, decode
from agent.chain.replication.feed_tables import NUMBER_BITS
from tests.fleet.harness import Agent, Fleet

RECORD_DELAY_MS = 600
"""The longest time from the start of an action to its record: an action is recorded when its dispatch has ended."""


def node_folder(fleet: Fleet, agent: Agent) -> Path:
    return fleet.home / "state" / agent.mesh / agent.name


def journal_records(fleet: Fleet, agent: Agent) -> list[Record]:
    """Returns a node's journal, oldest record first. The node may run or not."""
    return [decode(blob) for blob in _committed_blobs(node_folder(fleet, agent) / "journal.db")]


def stored_chains(fleet: Fleet, agent: Agent) -> bytes:
    """Returns the committed records of a node's chains. So a test can wait until a node knows something of another one.
    The files have a record earlier, while its commit still waits for the disk. The gaps keep a search within one record."""
    return bytes(1024).join(_committed_blobs(node_folder(fleet, agent) / "chains.db"))


def chain_sizes(fleet: Fleet, agent: Agent) -> Counter[str]:
    """Returns the size in bytes of the records that a node stores, by chain. Copies of journals are chains too."""
    query = f"""
        SELECT chain, sum(length(blob) + length(sig)) FROM records
        JOIN feeds ON feeds.id = records.id >> {NUMBER_BITS} GROUP BY chain
    """
    path = node_folder(fleet, agent) / "chains.db"
    with contextlib.closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as db:
        return Counter(dict(db.execute(query)))


def _committed_blobs(path: Path) -> list[bytes]:
    with contextlib.closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as db:
        return [blob for (blob,) in db.execute("SELECT blob FROM records ORDER BY id")]


def action_times(fleet: Fleet, agent: Agent, kind: str) -> list[int]:
    """Returns the times (Unix milliseconds) of a node's dispatched actions of this kind, from its own journal."""
    return [
        r.emitted_at_ms
        for r in journal_records(fleet, agent)
        if r.kind == f"action.{kind}" and isinstance(r.disposition, Dispatched)
    ]


def within_rate_limit(times_ms: list[int], number: int, window_ms: int) -> bool:
    """Returns true if no window had more than `number` actions, as far as the records can tell."""
    times = sorted(times_ms)
    return all(
        times[j] - times[i] >= (j - i) // number * window_ms - RECORD_DELAY_MS
        for i in range(len(times))
        for j in range(i + number, len(times))
    )


class HoldingsWatch:
    """Watches in a thread which artifacts each node holds whole.

    The nodes' disks can't be read at one moment, and an artifact may move meanwhile. So a node counts as a holder if
    it had the artifact in this look or in the one before. A file gets its final name only after all of it was
    verified.
    """

    def __init__(self, fleet: Fleet, agents: list[Agent]) -> None:
        self._places = {agent.name: node_folder(fleet, agent) / "artifacts" for agent in agents}
        self._hashes: dict[Path, str] = {}
        self._last: set[tuple[str, str]] = set()
        self.fewest: dict[str, int] = {}
        self.looks = 0
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def of(self, node: str) -> set[str]:
        """Returns the names of the artifacts that a node holds now."""
        found = set()
        for path in list((self._places[node] / "names").glob("*.json")):
            with contextlib.suppress(OSError):
                if path not in self._hashes:
                    self._hashes[path] = json.loads(path.read_bytes())["hash"]
                if (self._places[node] / "blobs" / self._hashes[path]).exists():
                    found.add(path.stem)
        return found

    def _run(self) -> None:
        while not self._ended.wait(0.01):
            now = {(node, name) for node in self._places for name in self.of(node)}
            for name, count in Counter(name for _, name in now | self._last).items():
                self.fewest[name] = min(count, self.fewest.get(name, count))
            for name in self.fewest.keys() - {name for _, name in now | self._last}:
                self.fewest[name] = 0
            self._last = now
            self.looks += 1

    def end(self) -> dict[str, int]:
        """Ends the watch. Returns for each artifact the smallest number of holders that any look found."""
        self._ended.set()
        self._thread.join()
        return self.fewest


def record_versions(fleet: Fleet, agent: Agent, name: str) -> list[int]:
    """Returns the version byte of every record in one of a node's files, in order."""
    path = node_folder(fleet, agent) / name
    with contextlib.closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as db:
        return [blob[0] for (blob,) in db.execute("SELECT blob FROM records ORDER BY id")]
