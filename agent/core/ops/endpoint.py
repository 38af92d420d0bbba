"""The address that `qd reach` checks: `HOST:PORT` or a URL. Pure."""

from __future__ import annotations

from urllib.parse import quote, urlsplit

import msgspec

from discovery.errors import LocalError

TEXT_MAX = 2048
HOST_MAX = 253
PORTS = {"http": 80, "https": 443, "tls": 0}
"""Default port of each scheme; 0: it has none."""
FORMS = "write HOST:PORT, https://HOST/PATH, http://HOST/PATH or tls://HOST:PORT"
PATH_SAFE = "/%:@!$&'()*+,;=~"


class Endpoint(msgspec.Struct, frozen=True):
    """Where a check connects, and what it tries there."""

    host: str
    port: int
    scheme: str = "tcp"
    """`tcp`, `tls`, `http` or `https`."""
    path: str = ""
    """Path and query of a URL, as they are sent."""

    @property
    def uses_tls(self) -> bool:
        return self.scheme in ("tls", "https")

    @property
    def uses_http(self) -> bool:
        return self.scheme in ("http", "https")

    @property
    def host_header(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == PORTS.get(self.scheme) else f"{host}:{self.port}"


def parse_endpoint(text: str) -> Endpoint:
    """Returns the endpoint that a text names. Raises LocalError with one line for people."""
    if not text or len(text) > TEXT_MAX or not text.isprintable() or " " in text:
        raise LocalError(f"{text[:40]!a}: not an address; {FORMS}")
    scheme, mark, _ = text.partition("://")
    if mark and scheme.lower() not in PORTS:
        raise LocalError(f"{text}: can't check {scheme}; {FORMS}")
    try:
        parts = urlsplit(text if mark else f"//{text}")
        host, port = parts.hostname or "", parts.port
    except ValueError as why:
        bare = text.count(":") > 1 and not mark and "[" not in text
        hint = "put an IPv6 address in brackets, as in [::1]:443" if bare else FORMS
        raise LocalError(f"{text}: no host with a port from 1 to 65535; {hint}") from why
    if "@" in parts.netloc:
        raise LocalError(f"{text}: leave out user and password; they would be visible to others")
    if not mark and (parts.path or parts.query or parts.fragment):
        raise LocalError(f"{text}: a path needs a URL; write https://{text} or http://{text}")
    name = parts.scheme if mark else "tcp"
    port = port or PORTS.get(name) or 0
    if not port:
        raise LocalError(f"{text}: no port; {FORMS}")
    path = quote(parts.path or "/", safe=PATH_SAFE) if name in ("http", "https") else ""
    if path and parts.query:
        path += "?" + quote(parts.query, safe=f"{PATH_SAFE}?")
    return Endpoint(_ascii_host(host, text), port, name, path)


def _ascii_host(host: str, text: str) -> str:
    """Returns the name as it is looked up. Letters beyond ASCII are encoded."""
    try:
        encoded = host if host.isascii() else host.encode("idna").decode()
    except UnicodeError as why:
        raise LocalError(f"{text}: {host} can't be the name of a host; {FORMS}") from why
    if not encoded or len(encoded) > HOST_MAX or encoded.startswith("-") or " " in encoded:
        raise LocalError(f"{text}: no host; {FORMS}")
    return encoded
