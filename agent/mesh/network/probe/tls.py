"""The TLS handshake of a probe. It accepts the servers that curl accepts on this host."""

import asyncio
import logging
import os
import ssl
import time
from email.utils import parsedate_to_datetime
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple

from agent.mesh.network.probe.certificates import Lifetime, certificate_name, matches_host
from agent.mesh.network.probe.connection import Connection
from agent.mesh.network.probe.failure import ProbeFailed, Untrusted
from agent.protocol.ops.probe_result import Expectation
from agent.system.clocks.steady_clock import CLOCK
from agent.system.files.path_calls import call_on_path
from agent.system.network.addresses import is_numeric
from agent.system.network.root_certificates import (
    CURL_VARIABLES,
    VERIFY_FLAGS,
    RootFiles,
    roots_of_curl,
    trust,
)

logger = logging.getLogger(__name__)

ROOTS_FRESH_S = 2.0
"""Time after which the root certificate files are checked for changes."""
TIME_CACHE_SIZE = 512
CA_CACHE_SIZE = 16
CA_BYTES_MAX = 1 << 20
# OpenSSL's error codes for certificate verification.
NOT_YET_VALID = 9
EXPIRED = 10
SELF_SIGNED = 18
SELF_SIGNED_ROOT = 19
UNKNOWN_ISSUER = 20
TOO_OLD = (
    "UNSUPPORTED_PROTOCOL",
    "TLSV1_ALERT_PROTOCOL_VERSION",
    "UNSAFE_LEGACY_RENEGOTIATION_DISABLED",
    "DH_KEY_TOO_SMALL",
)
"""OpenSSL's error reasons for outdated TLS servers, which are accepted only with `verify = false`."""


class _TrustStore:
    """Caches one SSL context for all probes, because loading the root certificates takes as long as 30 handshakes."""

    def __init__(self) -> None:
        self._loaded: tuple[RootFiles, ssl.SSLContext] | None = None
        self._load_task: asyncio.Task[ssl.SSLContext] | None = None
        self._fresh_until = 0.0
        self._cache_key: tuple[object, ...] = ()

    async def context(self) -> ssl.SSLContext:
        """Returns a context with the host's current root certificates. Concurrent probes share one read of the files."""
        cache_key = (asyncio.get_running_loop(), *map(os.environ.get, CURL_VARIABLES))
        is_stale = (
            self._load_task is not None and self._load_task.done() and time.monotonic() > self._fresh_until
        )
        if self._load_task is None or is_stale or cache_key != self._cache_key:
            self._cache_key = cache_key
            self._fresh_until = time.monotonic() + ROOTS_FRESH_S
            self._load_task = asyncio.create_task(call_on_path("/etc/ssl", self._load))
            # Retrieve the exception, so that asyncio doesn't log it if every waiting probe has timed out.
            self._load_task.add_done_callback(lambda done: done.cancelled() or done.exception())
        try:
            return await asyncio.shield(self._load_task)
        except OSError as error:
            raise ProbeFailed("unable", f"this host can't read its root certificates: {error}") from error

    def _load(self) -> ssl.SSLContext:
        files = roots_of_curl()
        if self._loaded is None or self._loaded[0] != files:
            logger.debug("loading the root certificates")
            context = _new_context(ssl.CERT_REQUIRED)
            trust(context, files)
            self._loaded = files, context
        return self._loaded[1]


_trust_store = _TrustStore()


def _new_context(mode: ssl.VerifyMode) -> ssl.SSLContext:
    """Returns a TLS client context with OpenSSL's default ciphers, instead of Python's stricter choice.

    The context doesn't check host names; `matches_host` does.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # `matches_host` checks the name by curl's rules.
    context.verify_mode = mode
    context.set_ciphers("DEFAULT")
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # Python's default, except in Debian's build
    return context


@cache
def _unverified_context() -> ssl.SSLContext:
    context = _new_context(ssl.CERT_NONE)
    context.set_ciphers("DEFAULT:@SECLEVEL=0")  # else a short key would be refused
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    context.options |= ssl.OP_LEGACY_SERVER_CONNECT
    return context


async def _own_authority(ca: str) -> ssl.SSLContext:
    """Returns a context that trusts only `ca`, which is PEM text or a path. Raises ProbeFailed if that is unreadable."""
    try:
        return _context_trusting(await call_on_path(ca, partial(_read_pem, ca)) if ca.startswith("/") else ca)
    except (ssl.SSLError, ValueError) as error:
        raise ProbeFailed("unable", f"{ca} on this host has no PEM certificate") from error
    except OSError as error:
        raise ProbeFailed("unable", f"this host can't read {ca}: {error.strerror or error}") from error


def _read_pem(path: str) -> str:
    # Without O_NONBLOCK, a FIFO would block its reader for good.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        return (file.read(CA_BYTES_MAX) or b"").decode("ascii", errors="ignore")


@lru_cache(CA_CACHE_SIZE)
def _context_trusting(pem: str) -> ssl.SSLContext:
    context = _new_context(ssl.CERT_REQUIRED)
    context.verify_flags = VERIFY_FLAGS
    context.load_verify_locations(cadata=pem)
    return context


async def start_tls(
    connection: Connection,
    host: str,
    expected: Expectation,
    lifetimes: list[Lifetime],
    *,
    is_redirected: bool,
) -> None:
    """Performs the TLS handshake on a connection, or raises ProbeFailed.

    Appends the validity period of each certificate in the chain to `lifetimes`, even if verification fails.
    """
    verify = expected.verify
    if not verify:
        context = _unverified_context()
    else:
        context = await (_own_authority(expected.ca) if expected.ca else _trust_store.context())
    name = None if is_numeric((host, 0)) else host.rstrip(".").encode()
    connection.wants_read = ssl.SSLWantReadError
    connection.wants_write = ssl.SSLWantWriteError
    try:
        tls_socket = context.wrap_socket(
            connection.socket, server_hostname=name, do_handshake_on_connect=False
        )
        connection.socket = tls_socket
        await connection.when_ready(tls_socket.do_handshake)
    except ssl.SSLCertVerificationError as error:
        server_chain = _read_chain(tls_socket, verified=False)
        lifetimes += _lifetimes(server_chain, is_redirected)
        raise _verification_failure(error, _lifetimes(server_chain, is_redirected=False)) from error
    except (OSError, ValueError) as error:
        if verify and getattr(error, "reason", None) in TOO_OLD:
            raise Untrusted("tls", f"its TLS is too old ({_handshake_error_text(error)})") from error
        raise ProbeFailed("tls", _handshake_error_text(error)) from error
    chain = _read_chain(tls_socket, verified=verify)
    lifetimes += _lifetimes(chain, is_redirected)
    if verify and not (chain and matches_host(host, chain[0].alternative_names, chain[0].common_names)):
        kind = "Hostname" if name else "IP address"
        raise ProbeFailed("tls", f"certificate: {kind} mismatch, it is for another host")


class _Certificate(NamedTuple):
    lifetime: Lifetime
    alternative_names: tuple[tuple[str, str], ...]
    common_names: tuple[str, ...]
    is_root: bool


def _verification_failure(error: ssl.SSLCertVerificationError, server_chain: list[Lifetime]) -> ProbeFailed:
    """Converts a certificate verification error to a ProbeFailed. `server_chain` is the chain that the server sent."""
    text = f"certificate: {error.verify_message.removeprefix('certificate ')}"
    now_ms = CLOCK.now_ms()
    is_current = all(each.starts_at_ms <= now_ms < each.ends_at_ms for each in server_chain)
    if error.verify_code in (NOT_YET_VALID, EXPIRED) and is_current and CLOCK.error_ms():
        return ProbeFailed("unable", "its clock is wrong, so it can't verify the certificate")
    if error.verify_code == EXPIRED and server_chain and server_chain[0].ends_at_ms > now_ms:
        # The site's own certificate is still valid, so name the issuer that has expired.
        expired = (each.name for each in server_chain if each.ends_at_ms <= now_ms)
        return ProbeFailed("tls", f"{next(expired, 'the root certificate of its chain')} has expired")
    if error.verify_code == UNKNOWN_ISSUER and len(server_chain) == 1:
        fix = "give the server its full chain (fullchain.pem), or have this host trust your own authority"
        return ProbeFailed("tls", f"certificate: its issuer is unknown, and no intermediate was sent; {fix}")
    if error.verify_code in (SELF_SIGNED, SELF_SIGNED_ROOT, UNKNOWN_ISSUER):
        return Untrusted("tls", text)
    return ProbeFailed("tls", text)


def _lifetimes(chain: list[_Certificate], is_redirected: bool) -> list[Lifetime]:
    lifetimes = []
    for position, certificate in enumerate(chain):
        names = (*certificate.common_names, *(name for _, name in certificate.alternative_names), "")
        name = certificate_name(
            names[0], is_first=position == 0, is_root=certificate.is_root, is_redirected=is_redirected
        )
        lifetimes.append(certificate.lifetime._replace(name=name))
    return lifetimes


def _read_chain(tls_socket: ssl.SSLSocket, *, verified: bool) -> list[_Certificate]:
    """Returns the verified chain up to the trusted root, or the chain as sent. Empty if a certificate is unreadable."""
    # The public methods return only bytes, and parsing those would need cryptography.x509.
    ssl_object: Any = tls_socket._sslobj  # type: ignore[attr-defined]
    try:
        chain = ssl_object.get_verified_chain() if verified else ssl_object.get_unverified_chain()
        return [_parse_certificate(certificate) for certificate in chain or ()]
    except (ValueError, KeyError, OSError) as error:
        logger.debug("reading the certificate chain failed: %s", type(error).__name__)
        return []


def _parse_certificate(certificate: Any) -> _Certificate:
    info = certificate.get_info()
    return _Certificate(
        Lifetime(_parse_time_ms(info["notBefore"]), _parse_time_ms(info["notAfter"])),
        info.get("subjectAltName", ()),
        tuple(value for part in info["subject"] for key, value in part if key == "commonName"),
        info["subject"] == info["issuer"],
    )


@lru_cache(TIME_CACHE_SIZE)
def _parse_time_ms(text: str) -> int:
    # `ssl.cert_time_to_seconds` would load `calendar` and `_strptime`; asyncssh has already loaded this parser.
    return int(parsedate_to_datetime(text).timestamp()) * 1000


def _handshake_error_text(error: Exception) -> str:
    reason = getattr(error, "reason", None)
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
        return "the response is not TLS"
    if reason and not isinstance(error, ssl.SSLEOFError):
        return str(reason).replace("_", " ").lower()
    return "the connection was closed during the TLS handshake"
