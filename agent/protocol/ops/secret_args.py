"""Arguments and limits of the ops on secrets and contacts. Pure.

A signed op contains only the hash of the encrypted value, because ops are visible in the audit log.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from discovery.time_units import DAY_MS

VALUE_MAX_BYTES = 8 * 1024
SECRETS_MAX = 256
CONTACTS_MAX = 32
PING_MIN_MS = 5_000
PING_MAX_MS = DAY_MS
NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}"
NAME_RULE = "use letters, digits, '.', '_' and '-', 64 at most, a letter or digit first"
SCHEDULE_CHARS = 200
UNREACHED = "unreached"
"""The refusal code of a host that couldn't connect to send a contact's test notification. Another host may succeed."""

type SecretName = Annotated[str, Meta(pattern=rf"^{NAME_PATTERN}\Z")]
type Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]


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
    """True if the contact receives the built-in alerts."""
    ping_ms: Annotated[int, Meta(ge=PING_MIN_MS, le=PING_MAX_MS)] | None = None
    test: bool = True
    """True to send a test notification first, and to refuse the op if the service rejects it."""
    report: ReportTimes | None = None
    """The schedule of the contact's status reports."""


class SecretRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: SecretName
    """The secret or contact to remove."""
