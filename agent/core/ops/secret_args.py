"""Arguments of the ops on secrets and contacts, and their limits. A signed op names its value only by a hash of the
encrypted bytes, because every reader of the audit sees the op. Pure."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

VALUE_MAX_BYTES = 8 * 1024
SECRETS_MAX = 256
CONTACTS_MAX = 32
PING_MIN_MS = 5_000
PING_MAX_MS = 24 * 3_600_000
NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}"
NAME_RULE = "use letters, digits, '.', '_' and '-', 64 at most, a letter or digit first"
SCHEDULE_CHARS = 200
UNREACHED = "unreached"
"""Code of the refusal of a host that got no connection for the test of a contact. Another host may get one."""

SecretName = Annotated[str, Meta(pattern=rf"^{NAME_PATTERN}\Z")]
Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]


class SetSecret(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: SecretName
    sha256: Digest
    """Hash of the encrypted value, which is sent beside the message."""


class ReportTimes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    schedule: Annotated[str, Meta(max_length=SCHEDULE_CHARS)]
    """Schedule with the five fields of a crontab."""
    timezone: Annotated[str, Meta(max_length=64)]


class AddContact(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: SecretName
    sha256: Digest
    """Hash of the encrypted URL, which is sent beside the message."""
    service: Annotated[str, Meta(pattern=r"^[a-z0-9]{1,32}\Z")]
    """Scheme of the URL, such as `ntfy`."""
    builtin: bool = True
    ping_ms: Annotated[int, Meta(ge=PING_MIN_MS, le=PING_MAX_MS)] | None = None
    test: bool = True
    """True if the target sends a test first, and refuses the op unless the service accepts that."""
    report: ReportTimes | None = None
    """Left out if there is none: 0.4.0 refuses the key."""


class SecretRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: SecretName
    """The secret or contact to remove."""
