"""The part of `access.json` that every `qd` command reads, because loading the records would slow its start. Pure."""

import hashlib
from collections.abc import Iterable

import msgspec


def digest_of(record_ids: Iterable[bytes]) -> bytes:
    return hashlib.sha256(b"".join(sorted(record_ids))).digest()[:16]


class AccessSummary(msgspec.Struct, kw_only=True):
    digest: bytes = digest_of(())
    removed: list[str] = []
    """Ids of the removed nodes."""
    without_secrets: list[str] = []
    """Ids of the members that were admitted without the right `secrets`."""
