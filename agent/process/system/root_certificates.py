"""The certificates that a short-lived process trusts: the host's own, and Mozilla's, which small hosts lack."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

import certifi  # Apprise and requests both require it

SYSTEM_FILES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
"""Bundles of Debian, Red Hat, SUSE and Alpine. A Python that `qd deploy` brings may look in none of them."""
_CERTIFICATE = re.compile(rb"-----BEGIN [A-Z ]*CERTIFICATE-----[^-]+-----END [A-Z ]*CERTIFICATE-----")
VARIABLES = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE")


def trust_host_and_mozilla() -> None:
    """Makes `ssl` and `requests` trust both for the rest of this process, and the files that their variables name."""
    own = next((path for path in SYSTEM_FILES if Path(path).is_file()), None)
    named = map(os.environ.get, (*VARIABLES, "CURL_CA_BUNDLE"))
    found: list[bytes] = []
    for path in filter(None, (certifi.where(), own, *named)):
        with contextlib.suppress(OSError):
            found += _CERTIFICATE.findall(Path(path).read_bytes())
    try:
        bundle = _unnamed_file()
        os.write(bundle, b"\n".join(dict.fromkeys(found)))
    except OSError:
        os.environ.setdefault("SSL_CERT_FILE", own or certifi.where())
        return
    os.environ.update(dict.fromkeys(VARIABLES, f"/proc/self/fd/{bundle}"))


def _unnamed_file() -> int:
    """Returns a file in memory, which a full disk doesn't hinder. Pythons for old C libraries lack `memfd_create`."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("root certificates")
    return os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
