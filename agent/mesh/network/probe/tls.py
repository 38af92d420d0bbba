"""The TLS handshake of a probe. It accepts the servers that curl accepts on this host."""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from email.utils import parsedate_to_datetime
from functools import cache, lru_cache
from typing import Any, NamedTuple

from agent.mesh.network.probe.certificates import Lifetime, certificate_name, names_host
from agent.mesh.network.probe.connection import Connection
from agent.mesh.network.probe.failure import ProbeFailed, Untrusted
from agent.process.system.addresses import is_numeric
from agent.process.system.path_calls import call_on_path
from agent.process.system.root_certificates import CURL_VARIABLES, RootFiles, roots_of_curl, trust

ROOTS_FRESH_S = 2.0
"""Time after which the files of the root certificates are looked at again."""
CERTIFICATES_KEPT = 512
EXPIRED, SELF_SIGNED, SELF_SIGNED_ROOT, UNKNOWN_ISSUER = 10, 18, 19, 20
"""OpenSSL's codes for a chain that fails."""
TOO_OLD = (
    "UNSUPPORTED_PROTOCOL",
    "TLSV1_ALERT_PROTOCOL_VERSION",
    "UNSAFE_LEGACY_RENEGOTIATION_DISABLED",
    "DH_KEY_TOO_SMALL",
)
"""OpenSSL's reasons for a handshake that only `verify = false` allows."""
LEGACY_SERVER_CONNECT = 0x4
"""Accepts servers from before RFC 5746. Python names this option from 3.12 on."""


class _Roots:
    """Keeps one context for all probes, because loading the roots takes as long as 30 handshakes."""

    def __init__(self) -> None:
        self._loaded: tuple[RootFiles, ssl.SSLContext] | None = None
        self._look: asyncio.Task[ssl.SSLContext] | None = None
        self._fresh_until = 0.0
        self._asked_with: tuple[object, ...] = ()

    async def context(self) -> ssl.SSLContext:
        """Returns a context with the roots that the host has now. Probes at the same time share one look at the files."""
        asked_with = (asyncio.get_running_loop(), *map(os.environ.get, CURL_VARIABLES))
        stale = self._look is not None and self._look.done() and time.monotonic() > self._fresh_until
        if self._look is None or stale or asked_with != self._asked_with:
            self._asked_with, self._fresh_until = asked_with, time.monotonic() + ROOTS_FRESH_S
            self._look = asyncio.create_task(call_on_path("/etc/ssl", self._load))
            self._look.add_done_callback(lambda done: done.cancelled() or done.exception())
        try:
            return await asyncio.shield(self._look)
        except OSError as error:
            raise ProbeFailed("unable", f"this host can't read its root certificates: {error}") from error

    def _load(self) -> ssl.SSLContext:
        files = roots_of_curl()
        if self._loaded is None or self._loaded[0] != files:
            context = _new_context(ssl.CERT_REQUIRED)
            trust(context, files)
            self._loaded = files, context
        return self._loaded[1]


_roots = _Roots()


def _new_context(mode: ssl.VerifyMode) -> ssl.SSLContext:
    """Returns a context without the stricter rules that Python adds to OpenSSL's."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # `names_host` does it
    context.verify_mode = mode
    context.set_ciphers("DEFAULT")
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # Python's default, except in Debian's build
    return context


@cache
def _trusting_context() -> ssl.SSLContext:
    context = _new_context(ssl.CERT_NONE)
    context.set_ciphers("DEFAULT:@SECLEVEL=0")  # else a short key would be refused
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    context.options |= LEGACY_SERVER_CONNECT
    return context


async def shake_hands(
    connection: Connection, host: str, verify: bool, lifetimes: list[Lifetime], *, is_redirected: bool
) -> None:
    """Turns the connection into one with TLS, or raises ProbeFailed. Either way `lifetimes` gets those of the chain."""
    context = await _roots.context() if verify else _trusting_context()
    name = None if is_numeric((host, 0)) else host.rstrip(".").encode()
    connection.wants_read, connection.wants_write = ssl.SSLWantReadError, ssl.SSLWantWriteError
    try:
        secured = context.wrap_socket(connection.socket, server_hostname=name, do_handshake_on_connect=False)
        connection.socket = secured
        await connection.when_ready(secured.do_handshake)
    except ssl.SSLCertVerificationError as error:
        sent = _chain(secured, verified=False)
        lifetimes += _lifetimes(sent, is_redirected)
        raise _refusal(error, _lifetimes(sent, is_redirected=False)) from error
    except (OSError, ValueError) as error:
        if verify and getattr(error, "reason", None) in TOO_OLD:
            raise Untrusted("tls", f"its TLS is too old ({_handshake_text(error)})") from error
        raise ProbeFailed("tls", _handshake_text(error)) from error
    chain = _chain(secured, verified=verify)
    lifetimes += _lifetimes(chain, is_redirected)
    if verify and not (chain and names_host(host, chain[0].alternative_names, chain[0].common_names)):
        kind = "Hostname" if name else "IP address"
        raise ProbeFailed("tls", f"certificate: {kind} mismatch, it is for another host")


class _Certificate(NamedTuple):
    lifetime: Lifetime
    alternative_names: tuple[tuple[str, str], ...]
    common_names: tuple[str, ...]
    is_root: bool


def _refusal(why: ssl.SSLCertVerificationError, sent: list[Lifetime]) -> ProbeFailed:
    """Returns the failure for a chain that isn't trusted. `sent`: its certificates, as the server sent them."""
    text = f"certificate: {why.verify_message.removeprefix('certificate ')}"
    if why.verify_code == EXPIRED and sent and sent[0].ends_at_ms > (now_ms := time.time() * 1000):
        ended = (each.name for each in sent if each.ends_at_ms <= now_ms)
        return ProbeFailed("tls", f"{next(ended, 'the root certificate of its chain')} has expired")
    if why.verify_code == UNKNOWN_ISSUER and len(sent) == 1:
        cure = "give the server its full chain (fullchain.pem), or have this host trust your own authority"
        return ProbeFailed("tls", f"certificate: its issuer is unknown, and no intermediate was sent; {cure}")
    is_untrusted = why.verify_code in (SELF_SIGNED, SELF_SIGNED_ROOT, UNKNOWN_ISSUER)
    return (Untrusted if is_untrusted else ProbeFailed)("tls", text)


def _lifetimes(chain: list[_Certificate], is_redirected: bool) -> list[Lifetime]:
    found = []
    for at, each in enumerate(chain):
        names = (*each.common_names, *(name for _, name in each.alternative_names), "")
        name = certificate_name(names[0], is_first=not at, is_root=each.is_root, is_redirected=is_redirected)
        found.append(each.lifetime._replace(name=name))
    return found


def _chain(secured: ssl.SSLSocket, *, verified: bool) -> list[_Certificate]:
    """Returns the chain up to the trusted root, or as the server sent it; none if a certificate can't be read.

    The public methods come with Python 3.13, and give only bytes; those of the inner object are there from 3.10 on."""
    inner: Any = secured._sslobj  # type: ignore[attr-defined]
    try:
        return [
            _read(each)
            for each in (inner.get_verified_chain() if verified else inner.get_unverified_chain()) or ()
        ]
    except (ValueError, KeyError, OSError):
        return []


def _read(certificate: Any) -> _Certificate:
    facts = certificate.get_info()
    return _Certificate(
        Lifetime(_time_ms(facts["notBefore"]), _time_ms(facts["notAfter"])),
        facts.get("subjectAltName", ()),
        tuple(value for part in facts["subject"] for key, value in part if key == "commonName"),
        facts["subject"] == facts["issuer"],
    )


@lru_cache(CERTIFICATES_KEPT)
def _time_ms(text: str) -> int:
    # `ssl.cert_time_to_seconds` would load `calendar` and `_strptime`; asyncssh has already loaded this parser.
    return int(parsedate_to_datetime(text).timestamp()) * 1000


def _handshake_text(why: Exception) -> str:
    reason = getattr(why, "reason", None)
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
        return "the response is not TLS"
    if reason and not isinstance(why, ssl.SSLEOFError):
        return str(reason).replace("_", " ").lower()
    return "the connection was closed during the TLS handshake"
