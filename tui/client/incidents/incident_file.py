"""Reads and writes incident files: gzip-compressed JSON, preceded by a header line with a signature.

These files are untrusted input, so their size is limited and their contents are validated.
"""

import gzip
import logging
import zlib
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.protocol.ops.operator_lines import parse_operators
from agent.system.home import Home
from agent.text.textfiles import decode_text
from discovery import sshsig
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused
from tui.keys.signers import Signer
from tui.model.fleet.incident import Incident

logger = logging.getLogger(__name__)

NAMESPACE = "quarterdeck-incident"
FORMAT = "quarterdeck-incident-1"
FILE_MAX_BYTES = 64 << 20
CONTENT_MAX_BYTES = 256 << 20
HEAD_MAX_BYTES = 64 << 10
GZIP_WBITS = zlib.MAX_WBITS | 16
"""Value of zlib's `wbits` that selects the gzip format."""
GZIP_MAGIC = b"\x1f\x8b"


class Head(msgspec.Struct, frozen=True):
    """The first line of an incident file."""

    format: str
    signature: str
    """SSHSIG signature of everything after the file's first line."""


class SignedIncident(NamedTuple):
    """The contents of an incident file, with the key that signed them."""

    incident: Incident
    signer: sshsig.SignerKey | None
    """The key that signed the file. None if the signature is invalid, as when the file was changed after signing."""


async def pack(incident: Incident, signer: Signer) -> bytes:
    """Returns the bytes of an incident file, signed with an operator's key and compressed."""
    content = msgspec.json.encode(incident)
    if len(content) > CONTENT_MAX_BYTES:
        raise LocalError(
            f"incident: more than {CONTENT_MAX_BYTES >> 20} MiB; a shorter --since or --mesh makes it smaller"
        )
    head = msgspec.json.encode(Head(FORMAT, await signer.sign(content, NAMESPACE)))
    return gzip.compress(head + b"\n" + content, compresslevel=6)


def read(path: Path) -> SignedIncident:
    """Reads an incident file and checks its signature.

    Raises LocalError if the file is damaged, too large, or of another type.
    """
    head, content = _unpack(path)
    try:
        incident = msgspec.json.decode(content, type=Incident)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise LocalError(
            f"{path}: its contents are damaged: {str(error)[:120]}; ask for the file again"
        ) from error
    try:
        return SignedIncident(incident, sshsig.verify(content, head.signature, NAMESPACE))
    except Refused as error:
        logger.debug("the incident's signature is invalid (%s)", error.code)
        return SignedIncident(incident, None)


def _unpack(path: Path) -> tuple[Head, bytes]:
    """Reads and decompresses an incident file, and returns its header line and its JSON contents."""
    try:
        with path.open("rb") as file:
            packed = file.read(len(GZIP_MAGIC))
            max_bytes = FILE_MAX_BYTES if packed == GZIP_MAGIC else CONTENT_MAX_BYTES + HEAD_MAX_BYTES
            packed += file.read(max_bytes)
    except OSError as error:
        raise LocalError(
            f"{path}: {error.strerror or error}; specify a file that `qd incident` wrote"
        ) from error
    if len(packed) > max_bytes:
        raise LocalError(f"{path}: larger than {max_bytes >> 20} MiB, the limit for an incident file")

    # A browser or email client may have decompressed the file. `_gunzip` reports an empty file as truncated.
    data = _gunzip(path, packed) if packed.startswith(GZIP_MAGIC) or not packed else packed
    try:
        text = decode_text(data)
    except ValueError as error:
        raise LocalError(f"{path}: not an incident file, or {error}") from error

    line, *rest = text.encode().strip().split(b"\n", maxsplit=1)
    try:
        head = msgspec.json.decode(line[:HEAD_MAX_BYTES], type=Head)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise LocalError(f"{path}: not an incident file; specify a file that `qd incident` wrote") from error
    if head.format != FORMAT:
        raise LocalError(f"{path}: written by a newer version; open it with that version of Quarterdeck")
    return head, b"".join(rest).strip()


def _gunzip(path: Path, packed: bytes) -> bytes:
    unpacker = zlib.decompressobj(wbits=GZIP_WBITS)
    try:
        data = unpacker.decompress(packed, CONTENT_MAX_BYTES + HEAD_MAX_BYTES)
    except zlib.error as error:
        raise LocalError(f"{path}: the file is damaged; ask for the file again") from error
    if unpacker.unconsumed_tail:
        raise LocalError(
            f"{path}: more than {CONTENT_MAX_BYTES >> 20} MiB when unpacked, the limit for an incident file"
        )
    if not unpacker.eof:
        raise LocalError(f"{path}: the file is truncated; copy the file again")
    return data


def is_known_operator_key(home: Home, fingerprint: str) -> bool:
    """Returns True if `fingerprint` belongs to this machine's operator key, or to a key in a locally stored list of
    operators."""
    files = [home.operators_file, *(home.mesh_genesis_file(mesh) for mesh in home.meshes())]
    own_key_file = home.operator_key_file.with_name(f"{home.operator_key_file.name}.pub")
    for file in (own_key_file, *files):
        with log_and_ignore(logger, "reading a key file", OSError):
            lines, _ = parse_operators(file.read_text(encoding="utf-8", errors="replace"))
            if any(line.key.fingerprint == fingerprint for line in lines):
                return True
    return False
