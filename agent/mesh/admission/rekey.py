"""Gives a node of this home a new key. For its mesh it is then another node with the same name.

This is the remedy after a disk was copied together with its key. Two hosts then write the same chains, and other
nodes can't tell whose records count. Settings that operators made for the node are lost with the old key.
"""

from __future__ import annotations

import contextlib
import fcntl
from typing import NamedTuple

from agent.chain.journal.journal import FACTS_KEPT_ON_REKEY, Journal, read_facts
from agent.context.node_folder import REFUSED_COPY
from agent.process.event_log import wall_ms
from agent.process.home import Home, read_identity, write_private
from discovery.errors import LocalError, Refused
from discovery.identity import Identity, id_text


class Rekeyed(NamedTuple):
    """Ids of the node before (None: its key was lost) and after."""

    before: str | None
    after: str


def rekey(home: Home, mesh: str, node: str) -> Rekeyed:
    """Replaces the key of the node in `state/<mesh>/<node>`. Refused `runs` while it runs. Raises LocalError if
    its files can't be written. The old journal and key stay beside the new ones."""
    folder = home.node_dir(mesh, node)
    key = folder / "identity_ed25519"
    try:
        lock = (folder / "lock").open("a")
    except OSError as error:
        raise LocalError(f"node {node}: {error.strerror} ({folder}); see `qd nodes`") from error
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise Refused(
                "runs", f"{node}: still running; stop its service, or `qd kill {node}`, and try again"
            ) from error
        before, new = None, Identity.generate()
        with contextlib.suppress(LocalError):
            before = id_text(read_identity(key, "node key").id)
        facts = read_facts(folder / "journal.db")
        aside = f"former-{wall_ms()}"
        next_journal = folder / "journal.next"
        next_journal.unlink(missing_ok=True)
        with Journal(next_journal, new) as journal:
            for fact in FACTS_KEPT_ON_REKEY:
                journal.set(fact, facts.get(fact))
            journal.append("node.rekeyed", {"before": before}, durable=True)
        try:
            if key.exists():
                write_private(folder / f"identity_ed25519.{aside}", key.read_bytes())
            if (folder / "journal.db").exists():
                (folder / "journal.db").rename(folder / f"journal.db.{aside}")
            next_journal.rename(folder / "journal.db")
            write_private(key, new.to_openssh())
            (folder / REFUSED_COPY).unlink(missing_ok=True)
            (folder / "identity_ed25519.pub").write_text(new.pub_openssh(f"node of {mesh}") + "\n")
        except OSError as error:
            raise LocalError(
                f"{folder}: {error.strerror}; it needs a writable disk with free space"
            ) from error
    return Rekeyed(before, id_text(new.id))
