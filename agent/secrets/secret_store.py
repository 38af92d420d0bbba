"""Stores a node's secrets and contact URLs, each as an encrypted envelope in a file named after its digest."""

import logging
import time
from collections.abc import Callable, Mapping, Set
from pathlib import Path

from agent.chain.admin.secrets import Contact, Secret
from agent.protocol.ops.secret_args import CONTACTS_MAX, SECRETS_MAX
from agent.secrets.deleted_secrets import DeletedSecrets
from agent.secrets.envelope import ENVELOPE_MAX_BYTES, digest_of, readdress, unseal
from agent.system.files.disk_threads import write_in_order, write_later
from agent.system.files.small_files import write_file
from agent.text.masking import remember_secret
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, RemoteError
from discovery.identity import Identity

logger = logging.getLogger(__name__)

PENDING_RETENTION_S = 120.0
"""Retention of a value that arrived before the admin chain record that refers to it."""
PENDING_MAX = SECRETS_MAX + CONTACTS_MAX


def may_hold_secrets(kind: str, max_role: str) -> bool:
    """Returns True if a node may receive secrets. Consoles and hosts with a `max_role` below `admin` may not."""
    return kind != "console" and max_role == "admin"


class SecretStore:
    """Stores the mesh's current secrets and contact URLs in encrypted files, and deletes obsolete ones.

    `holder` is False on a node that may not receive secrets, which then stores nothing.
    """

    def __init__(
        self, folder: Path, identity: Identity, *, holder: bool, now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self.holder = holder
        self.secrets: Mapping[str, Secret] = {}
        self.contacts: Mapping[str, Contact] = {}
        self.retained: Set[str] = frozenset()
        """Digests of values that stay although no secret or contact refers to them, because its record was lost."""
        self._folder = folder
        self._identity = identity
        self._now_s = now_s
        self._current_digests: set[str] = set()
        """Digests of the mesh's current secrets and contacts."""
        self._envelopes: dict[str, bytes] = {}
        self._unreadable: set[str] = set()
        """Names of the files that can't be decrypted. They stay until replaced, because the right key may return."""
        self._pending_until_s: dict[str, float] = {}
        """The expiry time of each value that no record refers to yet, by digest."""
        self._is_dirty = True
        self._loaded = False
        self._withheld = frozenset[str]()
        self._withheld_digests: set[str] = set()
        self.deleted = DeletedSecrets(folder.with_name("deleted_secrets"))

    def reconcile(
        self,
        secrets: Mapping[str, Secret],
        contacts: Mapping[str, Contact],
        withheld: frozenset[str] = frozenset(),
    ) -> bool:
        """Sets the mesh's current secrets and contacts, and deletes obsolete values. Returns True if anything changed.

        `withheld` has the names of the secrets that this node may not hold.
        """
        self.load()
        # Any member can push a pending value, and so must not get it masked for good.
        before = {
            digest: each for digest, each in self._envelopes.items() if digest not in self._pending_until_s
        }
        changed = (secrets, contacts, withheld) != (self.secrets, self.contacts, self._withheld)
        if changed:
            self.secrets = secrets
            self.contacts = contacts
            self._withheld = withheld
            self._withheld_digests = {secrets[name].sha256 for name in withheld}
            self._current_digests = {each.sha256 for each in (*secrets.values(), *contacts.values())}
            self._current_digests -= self._withheld_digests
        recorded = self._current_digests | self._withheld_digests
        self._pending_until_s = {
            digest: until
            for digest, until in self._pending_until_s.items()
            if digest not in recorded and until > self._now_s()
        }
        needed = {*self._current_digests, *self._pending_until_s, *self.retained}
        for digest in self.stored_digests() - needed:
            logger.debug("deleting a value that no secret or contact refers to")
            self._envelopes.pop(digest, None)
            self._unreadable.discard(digest)
            self._is_dirty = True
        self._save_later()  # after an error the next call tries again
        # Even the trace of a withheld secret would allow guesses.
        for digest in before.keys() - self._envelopes.keys() - self._withheld_digests:
            self.deleted.add(unseal(before[digest], self._identity))
        return changed

    def put(self, envelope: bytes) -> None:
        """Stores an encrypted value. Raises RemoteError if this node can't decrypt it, or Refused (`max_role`, `busy`).

        The file is written in the background, so that a host with a full or stuck disk can still send alerts.
        """
        if not self.holder:
            logger.debug("refusing a value: this node may not hold secrets")
            raise Refused("max_role", "this node doesn't receive secrets or contacts")
        digest = digest_of(envelope)
        if digest in self._withheld_digests:
            raise Refused(
                "no_secrets", "this node was admitted with --no-secrets, and doesn't need that secret"
            )
        self.load()
        remember_secret(unseal(envelope, self._identity))
        if digest not in self._current_digests:
            if len(self._pending_until_s) >= PENDING_MAX:
                logger.debug("refusing a value: %s others are waiting for their records", PENDING_MAX)
                raise Refused(
                    "busy", "too many values are waiting for their commands; try again in two minutes"
                )
            self._pending_until_s[digest] = self._now_s() + PENDING_RETENTION_S
        self._envelopes[digest] = envelope
        self._is_dirty = True
        self._save_later()

    async def wait_until_saved(self) -> None:
        """Waits until all values are on disk. Raises OSError if writing fails; the values stay in memory."""
        await write_in_order(self._save)

    def stored_digests(self) -> set[str]:
        """Returns the digests of all stored secrets, including those whose file can't be read."""
        return self._envelopes.keys() | self._unreadable

    def has(self, stored: Secret) -> bool:
        return stored.sha256 in self._envelopes

    def value(self, stored: Secret) -> bytes | None:
        """Returns the value of a secret or contact; None if this node doesn't hold it."""
        envelope = self._envelopes.get(stored.sha256)
        return None if envelope is None else unseal(envelope, self._identity)

    def secret(self, name: str) -> bytes | None:
        """Returns a secret's value, or None if the secret doesn't exist or hasn't reached this node."""
        return self.value(self.secrets[name]) if name in self.secrets else None

    def why_missing(self, name: str) -> str:
        """Returns a message that explains why this node lacks the named secret, or "" if the node has it."""
        if name not in self.secrets:
            return f"secret {name} is missing; set it with `qd secrets set {name}`"
        if name in self._withheld:
            return f"this host was admitted with --no-secrets, and may not hold secret {name}; name the host in `on`"
        if not self.has(self.secrets[name]):
            return f"secret {name} is missing on this host; no host that has it has responded yet"
        return ""

    def missing_digests(self) -> set[str]:
        """Returns the digests of the values that this node should hold, and doesn't."""
        return self._current_digests - self._envelopes.keys() if self.holder else set()

    def envelope_for(self, digest: str, node_pub: bytes) -> bytes | None:
        """Returns the secret with this digest, encrypted for another node. Returns None if this node doesn't have it."""
        envelope = self._envelopes.get(digest)
        return None if envelope is None else readdress(envelope, self._identity, node_pub)

    def load(self) -> None:
        """Loads the stored secrets on the first call. A secret whose file is damaged is later fetched again."""
        if self._loaded:
            return
        paths = self._files() if self.holder else []
        for path in paths:
            with (
                log_and_ignore(logger, "loading a stored secret", OSError, RemoteError),
                path.open("rb") as file,
            ):
                envelope = file.read(ENVELOPE_MAX_BYTES + 1)
                remember_secret(unseal(envelope, self._identity))
                if digest_of(envelope) == path.name:
                    self._envelopes[path.name] = envelope
        self._unreadable = {path.name for path in paths} - self._envelopes.keys()
        self._loaded = True

    def _files(self) -> list[Path]:
        return list(self._folder.iterdir()) if self._folder.is_dir() else []

    def _save_later(self) -> None:
        if self._is_dirty:
            write_later(self._folder, self._save)

    def _save(self) -> None:
        """Writes a file for each new secret, and deletes the files of removed secrets. Runs in the writer thread."""
        self._is_dirty = False  # before the copy, so that a concurrent change isn't forgotten
        unreadable = self._unreadable.copy()
        envelopes = self._envelopes.copy()
        try:
            files = {path.name for path in self._files()}
            for name in files - envelopes.keys() - unreadable:
                (self._folder / name).unlink(missing_ok=True)
            for digest in envelopes.keys() - (files - unreadable):
                self._folder.mkdir(exist_ok=True, mode=0o700)
                write_file(self._folder / digest, envelopes[digest], durable=True)
                self._unreadable.discard(digest)
        except OSError:
            self._is_dirty = True
            raise
