"""The metadata of secrets and contacts in the admin chain, which never contains their values. Pure."""

from collections.abc import Collection

import msgspec

from agent.protocol.ops.secret_args import CONTACTS_MAX, SECRETS_MAX, AddContact, ReportTimes, SetSecret


class Secret(msgspec.Struct, frozen=True):
    """The metadata of a secret. `agent.secrets.secret_store` stores its value."""

    sha256: str
    """Hash of the encrypted value."""
    by: str
    at_ms: int
    keys: tuple[str, ...]
    """Fingerprints of the key that signed it and, for a certificate, of its CA."""


class Contact(Secret, frozen=True):
    """A stored URL that alerts are sent to, or that is requested every `ping_ms`."""

    service: str
    builtin: bool
    """True if the contact receives the built-in alerts."""
    ping_ms: int | None = None
    report: ReportTimes | None = None


def limit_problem(args: object, secrets: Collection[str], contacts: Collection[str]) -> str:
    """Returns an error message if an op would exceed the maximum number of secrets or contacts, and "" otherwise."""
    if isinstance(args, SetSecret) and args.name not in secrets and len(secrets) >= SECRETS_MAX:
        return f"a mesh holds {SECRETS_MAX} secrets at most; remove one with `qd secrets remove NAME`"
    if isinstance(args, AddContact) and args.name not in contacts and len(contacts) >= CONTACTS_MAX:
        return f"a mesh holds {CONTACTS_MAX} contacts at most; remove one with `qd contacts remove NAME`"
    return ""
