"""Finds the passwords in a spec, so that they can be masked before a document is shared. Pure."""

from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

from agent.text.formatting import mappings
from agent.text.passwords import RANDOM_CHARS, embedded_secrets, is_secret, maskable_values


def secrets_of(spec: Mapping[str, Any]) -> set[str]:
    """Returns the strings in a spec that must be masked.

    These are credentials in environment variables, commands and URLs, and the whole URLs to which alerts are sent.
    """
    secrets = set(embedded_secrets(spec))
    for daemon in mappings(spec.get("daemon")):
        env = daemon.get("env")
        if isinstance(env, Mapping):
            secrets |= {str(value) for name, value in env.items() if is_secret(str(name), str(value))}
    for alert in mappings(spec.get("alert")):
        receivers = alert.get("to")
        secrets |= {
            str(receiver)
            for receiver in (receivers if isinstance(receivers, list) else ())
            if "://" in str(receiver)
        }
    # A log may contain a multi-line key as separate lines, and a URL's password in decoded form.
    secrets |= {line for value in secrets for line in value.splitlines() if len(line) >= RANDOM_CHARS}
    return maskable_values({*secrets, *map(unquote, secrets)})
