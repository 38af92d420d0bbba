"""The values of secrets and contacts that one node holds: an envelope for each, in a file that is named by its digest."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from agent.chain.admin.secrets import Contact, Secret
from agent.core.ops.secret_args import CONTACTS_MAX, SECRETS_MAX
from agent.process.masking import remember_secret
from agent.process.system.disk_threads import write_in_order, write_later
from agent.process.system.small_files import write_file
from agent.secrets.envelope import ENVELOPE_MAX_BYTES, digest_of, readdress, unseal
from discovery.errors import Refused, RemoteError
from discovery.identity import Identity

EARLY_S = 120.0
"""Time for which a value is kept that came before the record which names it."""
EARLY_MAX = SECRETS_MAX + CONTACTS_MAX


def may_hold_secrets(kind: str, max_role: str) -> bool:
    """Returns True for a node that is given the values: no console, and no host that its `max_role` limits."""
    return kind != "console" and max_role == "admin"


class SecretStore:
    """Holds the values that the admin chain names, and deletes all others. A node that is no `holder` deletes all."""

    def __init__(
        self, folder: Path, identity: Identity, *, holder: bool, now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self.holder = holder
        self.secrets: Mapping[str, Secret] = {}
        self.contacts: Mapping[str, Contact] = {}
        self._folder = folder
        self._identity = identity
        self._now_s = now_s
        self._named: set[str] = set()
        """Digests of the secrets and contacts in force."""
        self._envelopes: dict[str, bytes] = {}
        self._early_until: dict[str, float] = {}
        self._disk_differs = True
        self._loaded = False

    def follow(self, secrets: Mapping[str, Secret], contacts: Mapping[str, Contact]) -> bool:
        """Takes the names in force, and deletes the values without one. Returns True if the names changed."""
        self.load()
        changed = (secrets, contacts) != (self.secrets, self.contacts)
        if changed:
            self.secrets, self.contacts = secrets, contacts
            self._named = {each.sha256 for each in (*secrets.values(), *contacts.values())}
        self._early_until = {
            digest: until
            for digest, until in self._early_until.items()
            if digest not in self._named and until > self._now_s()
        }
        for digest in self._envelopes.keys() - self._named - self._early_until.keys():
            del self._envelopes[digest]
            self._disk_differs = True
        self._save_later()  # after an error the next call tries again
        return changed

    def put(self, envelope: bytes) -> None:
        """Keeps a value. Raises RemoteError if this node can't read it, and Refused `max_role` or `busy`. The value
        is saved in the background, so that a host with a full or stuck disk can still send alerts."""
        if not self.holder:
            raise Refused("max_role", "this node doesn't receive secrets or contacts")
        self.load()
        remember_secret(unseal(envelope, self._identity))
        if (digest := digest_of(envelope)) not in self._named:
            if len(self._early_until) >= EARLY_MAX:
                raise Refused(
                    "busy", "too many values are waiting for their commands; try again in two minutes"
                )
            self._early_until[digest] = self._now_s() + EARLY_S
        self._envelopes[digest], self._disk_differs = envelope, True
        self._save_later()

    async def wait_until_saved(self) -> None:
        """Returns when all values are on disk. OSError; the values then are in memory alone."""
        await write_in_order(self._save)

    def has(self, stored: Secret) -> bool:
        return stored.sha256 in self._envelopes

    def value(self, stored: Secret) -> bytes | None:
        """Returns the value of a secret or contact; None if this node doesn't hold it."""
        envelope = self._envelopes.get(stored.sha256)
        return None if envelope is None else unseal(envelope, self._identity)

    def secret(self, name: str) -> bytes | None:
        """Returns the value of the secret of that name; None if `why_missing` has a reason."""
        return self.value(self.secrets[name]) if name in self.secrets else None

    def why_missing(self, name: str) -> str:
        """Returns why this node has no value for the secret of that name; empty if it has one."""
        if name not in self.secrets:
            return f"secret {name} is missing; set it with `qd secrets set {name}`"
        if not self.has(self.secrets[name]):
            return f"secret {name} is missing on this host; no host that has it has responded yet"
        return ""

    def lacking(self) -> set[str]:
        """Returns the digests of the values that this node should hold, and doesn't."""
        return self._named - self._envelopes.keys() if self.holder else set()

    def envelope_for(self, digest: str, node_pub: bytes) -> bytes | None:
        """Returns a value in an envelope for another node; None if this node doesn't hold it."""
        envelope = self._envelopes.get(digest)
        return None if envelope is None else readdress(envelope, self._identity, node_pub)

    def load(self) -> None:
        """Reads the files once. Those that are damaged are deleted, and so fetched again."""
        if self._loaded:
            return
        for path in self._files() if self.holder else ():
            with contextlib.suppress(OSError, RemoteError), path.open("rb") as file:
                envelope = file.read(ENVELOPE_MAX_BYTES + 1)
                remember_secret(unseal(envelope, self._identity))
                if digest_of(envelope) == path.name:
                    self._envelopes[path.name] = envelope
        self._loaded = True
        for path in self._files():
            if path.name not in self._envelopes:
                with contextlib.suppress(OSError):
                    path.unlink()

    def _files(self) -> list[Path]:
        return list(self._folder.iterdir()) if self._folder.is_dir() else []

    def _save_later(self) -> None:
        if self._disk_differs:
            write_later(self._folder, self._save)

    def _save(self) -> None:
        """Makes the files match the values. Runs in the writer thread."""
        self._disk_differs = False  # before the copy, so that a concurrent change isn't forgotten
        envelopes = self._envelopes.copy()
        try:
            files = {path.name for path in self._files()}
            for name in files - envelopes.keys():
                (self._folder / name).unlink(missing_ok=True)
            for digest in envelopes.keys() - files:
                self._folder.mkdir(exist_ok=True, mode=0o700)
                write_file(self._folder / digest, envelopes[digest], durable=True)
        except OSError:
            self._disk_differs = True
            raise
