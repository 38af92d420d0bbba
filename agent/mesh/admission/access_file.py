"""Stores a mesh's access set in `access.json`, which `qd` and the agents of one configuration folder share."""

import logging
from collections.abc import Callable, Iterable

import msgspec

from agent.chain.admin.access_record import AccessRecord, read_entry
from agent.chain.admin.access_set import AccessSet, Merge
from agent.chain.admin.membership import InheritedMember
from agent.mesh.admission.genesis_file import load_genesis
from agent.protocol.access_summary import AccessSummary
from agent.system.files.small_files import locked_folder
from agent.system.home import Home, write_private
from agent.system.home.own_keys import file_version
from discovery.errors import LocalError, QuarterdeckError

logger = logging.getLogger(__name__)


class _Stored(AccessSummary):
    records: list[AccessRecord]
    inherited: list[InheritedMember]


def parse_access(data: bytes, mesh: str, genesis: str) -> AccessSet | None:
    """Parses the content of `access.json`, without verifying its signatures. Returns None if the content is damaged."""
    try:
        stored = msgspec.json.decode(data, type=_Stored)
        entries = [read_entry(record, mesh, checked=True) for record in stored.records]
    except msgspec.MsgspecError, ValueError, QuarterdeckError:
        logger.debug("mesh %s: the access file is damaged", mesh)
        return None
    return AccessSet(mesh, genesis, entries, stored.inherited)


def _encode(access: AccessSet) -> bytes:
    stored = _Stored(
        [entry.record for entry in access.entries],
        list(access.inherited),
        digest=access.digest,
        removed=sorted(access.state.removed),
        without_secrets=[node for node, member in access.state.members.items() if not member.secrets],
    )
    return msgspec.json.encode(stored)


class AccessFile:
    """Reads and writes `access.json`, the log of signed grants, admissions and revocations (the access set).

    Signatures are verified only when records arrive, so only the folder's owner may be able to write the file.
    """

    def __init__(self, home: Home, mesh: str) -> None:
        self._home = home
        self._mesh = mesh
        self.path = home.mesh_access_file(mesh)

    def version(self) -> object:
        """Returns a value that changes whenever the file does."""
        return file_version(self.path)

    def load(self) -> AccessSet | None:
        """Returns the stored access records; None if the file is missing or damaged. Raises LocalError if unreadable."""
        genesis = load_genesis(self._home, self._mesh)
        try:
            data = self.path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise LocalError(f"{self.path}: {error.strerror}; make it a file that you can read") from error
        return parse_access(data, self._mesh, genesis)

    def read(self) -> AccessSet:
        """Returns the stored access records, or an empty set if the file is lost. The next sync with a host refills it."""
        return self.load() or AccessSet(self._mesh, load_genesis(self._home, self._mesh))

    def add(self, records: Iterable[AccessRecord]) -> Merge:
        """Adds the valid records among `records` to the file. Raises LocalError if the file can't be written."""
        merges = []

        def merged(access: AccessSet) -> AccessSet:
            merges.append(access.merged(records))
            return merges[0].access

        self.update(merged)
        return merges[0]

    def replace(self, access: AccessSet) -> None:
        """Overwrites the file, dropping its revocations. Used to settle a conflict between admins who revoked each other."""
        self.update(lambda _: access)

    def update(self, change: Callable[[AccessSet], AccessSet]) -> AccessSet:
        """Applies `change` to the stored set under a lock, and saves and returns the result. Raises LocalError."""
        try:
            with locked_folder(self.path.parent):
                old = self.read()
                new = change(old)
                if new is not old:
                    write_private(self.path, _encode(new))
        except OSError as error:
            raise LocalError(
                f"{self.path}: {error.strerror}; it needs a writable disk with free space"
            ) from error
        return new
