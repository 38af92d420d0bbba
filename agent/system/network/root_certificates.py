"""Locates the host's TLS root certificates. Mozilla's bundle is the fallback for minimal hosts that have none."""

import contextlib
import os
import re
import ssl
from pathlib import Path
from typing import Any, NamedTuple

lazy import certifi

SYSTEM_FILES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
"""CA bundles of Debian, Red Hat, Fedora 44, SUSE and Alpine. A bundled Python may not search these paths itself."""
_CERTIFICATE = re.compile(rb"-----BEGIN [A-Z ]*CERTIFICATE-----[^-]+-----END [A-Z ]*CERTIFICATE-----")
VARIABLES = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE")
SYSTEM_FOLDER = "/etc/ssl/certs"
CURL_VARIABLES = ("CURL_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR")
VERIFY_FLAGS = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
"""The verification flags that curl uses. Python 3.13's defaults reject a CA from a plain `openssl req -x509`."""


class RootFiles(NamedTuple):
    """A file and a folder of root certificates."""

    bundle: str
    folder: str
    changed_at_ns: tuple[int, ...]


def roots_of_curl() -> RootFiles:
    """Returns the CA bundle and folder that curl would use, falling back to Mozilla's bundle. Does blocking I/O."""
    curl_bundle, bundle, folder = map(os.environ.get, CURL_VARIABLES)
    bundle = curl_bundle or bundle or _system_bundle() or _mozilla_bundle()
    folder = folder if folder and not curl_bundle else SYSTEM_FOLDER
    changed_at_ns = []
    for path in (bundle, folder):
        with contextlib.suppress(OSError):
            changed_at_ns.append(Path(path).stat().st_ctime_ns)
    return RootFiles(bundle, folder, tuple(changed_at_ns))


def trust(context: ssl.SSLContext, roots: RootFiles) -> None:
    """Loads the root certificates into an SSL context, and sets curl's verification flags. Does blocking I/O."""
    context.verify_flags = VERIFY_FLAGS
    # If the bundle is missing or damaged, the folder still applies, and the handshake reports what isn't trusted.
    with contextlib.suppress(OSError):
        context.load_verify_locations(cafile=roots.bundle)
    with contextlib.suppress(OSError):
        context.load_verify_locations(capath=roots.folder)


def _system_bundle() -> str | None:
    return next((path for path in SYSTEM_FILES if Path(path).is_file()), None)


def _mozilla_bundle() -> str:
    return certifi.where()


def trust_host_and_mozilla() -> None:
    """Makes `ssl` and `requests` in this process trust the host's CAs, Mozilla's, and those set in the environment.

    Each Apprise service creates its own SSL context, so `wrap_socket` is patched to load the same roots that checks
    use.
    """
    original_wrap = ssl.SSLContext.wrap_socket

    def wrap_socket(context: ssl.SSLContext, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        trust(context, roots_of_curl())
        return original_wrap(context, *arguments, **options)

    ssl.SSLContext.wrap_socket = wrap_socket  # type: ignore[assignment,method-assign]

    system_bundle = _system_bundle()
    configured_bundles = map(os.environ.get, (*VARIABLES, "CURL_CA_BUNDLE"))
    certificates: list[bytes] = []
    for path in filter(None, (_mozilla_bundle(), system_bundle, *configured_bundles)):
        with contextlib.suppress(OSError):
            certificates += _CERTIFICATE.findall(Path(path).read_bytes())
    try:
        bundle = _open_memory_file()
        os.write(bundle, b"\n".join(dict.fromkeys(certificates)))
    except OSError:
        os.environ.setdefault("SSL_CERT_FILE", system_bundle or _mozilla_bundle())
        return
    os.environ.update(dict.fromkeys(VARIABLES, f"/proc/self/fd/{bundle}"))


def _open_memory_file() -> int:
    """Opens an in-memory file, which works even with a full disk. Pythons for old C libraries lack `memfd_create`."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("root certificates")
    return os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
