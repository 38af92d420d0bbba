"""The root certificates of this host, and Mozilla's, which small hosts lack."""

from __future__ import annotations

import contextlib
import os
import re
import ssl
from pathlib import Path
from typing import Any, NamedTuple

SYSTEM_FILES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
"""Bundles of Debian, Red Hat, Fedora 44, SUSE and Alpine. A Python that `qd deploy` brings may look in none of them."""
_CERTIFICATE = re.compile(rb"-----BEGIN [A-Z ]*CERTIFICATE-----[^-]+-----END [A-Z ]*CERTIFICATE-----")
VARIABLES = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE")
SYSTEM_FOLDER = "/etc/ssl/certs"
CURL_VARIABLES = ("CURL_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR")
VERIFY_FLAGS = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
"""The rules of curl. Those of Python 3.13 refuse an authority that a plain `openssl req -x509` has made."""


class RootFiles(NamedTuple):
    """A file and a folder of root certificates."""

    bundle: str
    folder: str
    changed_at_ns: tuple[int, ...]


def roots_of_curl() -> RootFiles:
    """Returns the places where curl finds its roots here; Mozilla's bundle on a host that has none. Blocks."""
    curl_bundle, bundle, folder = map(os.environ.get, CURL_VARIABLES)
    bundle = curl_bundle or bundle or _system_bundle() or _mozilla_bundle()
    folder = folder if folder and not curl_bundle else SYSTEM_FOLDER
    changed_at_ns = []
    for path in (bundle, folder):
        with contextlib.suppress(OSError):
            changed_at_ns.append(Path(path).stat().st_ctime_ns)
    return RootFiles(bundle, folder, tuple(changed_at_ns))


def trust(context: ssl.SSLContext, roots: RootFiles) -> None:
    """Has a context accept the servers that curl accepts with these roots. Blocks."""
    context.verify_flags = VERIFY_FLAGS
    # A bundle that is missing or damaged leaves the folder, and the handshake says what isn't trusted.
    with contextlib.suppress(OSError):
        context.load_verify_locations(cafile=roots.bundle)
    with contextlib.suppress(OSError):
        context.load_verify_locations(capath=roots.folder)


def _system_bundle() -> str | None:
    return next((path for path in SYSTEM_FILES if Path(path).is_file()), None)


def _mozilla_bundle() -> str:
    import certifi  # Apprise and requests both require it; late, because an agent seldom needs it

    return certifi.where()


def trust_host_and_mozilla() -> None:
    """Makes `ssl` and `requests` trust both for the rest of this process, and the files that their variables name.
    Each of Apprise's services makes its own context, so every context gets the trust of a probe before its handshake."""
    plain_wrap = ssl.SSLContext.wrap_socket

    def wrap_socket(context: ssl.SSLContext, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        trust(context, roots_of_curl())
        return plain_wrap(context, *arguments, **options)

    ssl.SSLContext.wrap_socket = wrap_socket  # type: ignore[assignment,method-assign]
    own = _system_bundle()
    named = map(os.environ.get, (*VARIABLES, "CURL_CA_BUNDLE"))
    found: list[bytes] = []
    for path in filter(None, (_mozilla_bundle(), own, *named)):
        with contextlib.suppress(OSError):
            found += _CERTIFICATE.findall(Path(path).read_bytes())
    try:
        bundle = _unnamed_file()
        os.write(bundle, b"\n".join(dict.fromkeys(found)))
    except OSError:
        os.environ.setdefault("SSL_CERT_FILE", own or _mozilla_bundle())
        return
    os.environ.update(dict.fromkeys(VARIABLES, f"/proc/self/fd/{bundle}"))


def _unnamed_file() -> int:
    """Returns a file in memory, which a full disk doesn't hinder. Pythons for old C libraries lack `memfd_create`."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("root certificates")
    return os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
