"""Arguments of the ops `run`, `copy`, `compare` and `confirm`, which a node executes while the caller waits. Pure."""

import shlex
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from discovery.member import addr_text
from discovery.time_units import WEEK_MS

DURATION_MAX_MS = WEEK_MS
SHOWN_CHARS = 1000
MANIFEST_MAX_BYTES = 2**24
SIZE_MAX_BYTES = 2**44
"""Maximum size of a file or an artifact: 16 TiB."""
type Argument = Annotated[str, Meta(max_length=16_384, pattern=r"^[^\x00\ud800-\udfff]*\Z")]
type Command = Annotated[list[Argument], Meta(max_length=4096)]
type Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
CONFIRM_MIN_MS = 5_000
type ConfirmId = Annotated[str, Meta(pattern=r"^[0-9a-z]{4,32}\Z")]


class Confirm(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Makes a change provisional: the host rolls it back unless an operator confirms it within `within_ms`."""

    id: ConfirmId
    """The id to pass to `qd confirm`, shared by all hosts of one command."""
    within_ms: Annotated[int, Meta(ge=CONFIRM_MIN_MS, le=DURATION_MAX_MS)]


class AccessAddress(msgspec.Struct, frozen=True, array_like=True):
    """An address at which a host's agent or sshd accepts connections.

    It is tested again after a configuration change, to detect whether the change blocks access.
    """

    service: Literal["agent", "sshd"]
    host: Annotated[str, Meta(min_length=1, max_length=255, pattern=r"^[!-~]+\Z")]
    port: Annotated[int, Meta(ge=1, le=65535)]

    def __str__(self) -> str:
        return f"its {self.service} at {addr_text((self.host, self.port))}"


WAYS_MAX = 32
type AccessAddresses = Annotated[tuple[AccessAddress, ...], Meta(max_length=WAYS_MAX)]
"""The addresses that the operator's machine could connect to before a provisional change."""


class Witness(msgspec.Struct, frozen=True):
    """Another node that tests whether a configuration change has made a host unreachable.

    `ways` lists the host's addresses that this node could connect to before the change.
    """

    node: str
    name: str
    ways: tuple[AccessAddress, ...]


class ConfirmArgs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    ids: Annotated[list[ConfirmId], Meta(min_length=1, max_length=256)]
    """The ids of the provisional changes to make permanent."""
    force: bool = False
    """True to keep the changes even if new connections to the host fail."""


class RunArgs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    argv: Annotated[list[Argument], Meta(min_length=1, max_length=4096)]
    """The program and its arguments, run without a shell."""
    timeout_ms: Annotated[int, Meta(ge=1, le=DURATION_MAX_MS)] | None = None
    confirm: Confirm | None = None
    undo: Command = []
    """The command that rolls back the change if it isn't confirmed in time."""
    ways_in: AccessAddresses = ()

    def __str__(self) -> str:
        return shlex.join(self.argv)[:SHOWN_CHARS]


class CopyArgs(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Arguments of `copy`, which writes the files of a manifest at or below `path`, and of its preview, `compare`."""

    path: Annotated[str, Meta(max_length=4096, pattern=r"^(/|(/[^/\x00\ud800-\udfff]+)+)\Z")]
    name: Annotated[str, Meta(max_length=255, pattern=r"^[^/\x00\ud800-\udfff]+\Z")] | None = None
    """Name of the only source, which is appended to `path` if that is a directory."""
    sources: Annotated[str, Meta(max_length=SHOWN_CHARS)] = ""
    """Names of several sources, separated by commas, for the audit log."""
    hash: Digest
    manifest_size: Annotated[int, Meta(ge=0, le=MANIFEST_MAX_BYTES)] = 0
    """`hash` and `manifest_size` identify the manifest (see `agent.exec.manifest`)."""
    size: Annotated[int, Meta(ge=0, le=SIZE_MAX_BYTES)]
    """Total size of the files."""
    mode: Annotated[int, Meta(ge=0, le=0o7777)] | None = None
    owner: (
        Annotated[str, Meta(min_length=1, max_length=64, pattern=r"^[^\x00-\x20:\x7f\ud800-\udfff]+\Z")]
        | None
    ) = None
    confirm: Confirm | None = None
    ways_in: AccessAddresses = ()
    then: Command = []
    """A command to run after the files are installed, and again after a rollback."""
    # Unused, but the audit log has signed ops with these keys.
    list: Digest | None = None
    keep: bool = False
    more: bool = False

    def __str__(self) -> str:
        text = f"{self.path.rstrip('/')}/{{{self.sources}}}" if self.sources else self.path
        return text[:SHOWN_CHARS]
