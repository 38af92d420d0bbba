"""Data types of the backbone on NATS: server addresses, buckets and stored values. Needs no NATS library."""

from dataclasses import dataclass, field
from urllib.parse import unquote, urlsplit

import msgspec

from discovery.errors import LocalError, QuarterdeckError
from discovery.member import Addr, addr_text

DEFAULT_PORT = 4222
SCHEMES = ("nats", "tls")
VALUE_MAX_BYTES = 4096
"""Longest value that is read; this program stores no longer ones."""


class NatsUnavailable(QuarterdeckError):
    """Raised if a request to the NATS server or its JetStream failed, or if the outcome is unknown."""


class BucketGone(NatsUnavailable):
    """A NATS key-value bucket is unavailable: it was never created, was deleted, or has no leader server."""


@dataclass(frozen=True)
class ServerAddress:
    """The address of a NATS server, with its credentials. `str()` omits the credentials."""

    addr: Addr
    tls: bool = False
    user: str | None = field(default=None, repr=False)
    password: str | None = field(default=None, repr=False)
    token: str | None = field(default=None, repr=False)
    tls_name: str | None = None
    """Name in the server's certificate, if it isn't the host."""

    def __str__(self) -> str:
        scheme = "tls" if self.tls else "nats"
        return f"{scheme}://{addr_text(self.addr)}"


def parse_servers(url: str) -> list[ServerAddress]:
    """Parses `nats://` or `tls://` followed by comma-separated `host[:port]` items, and returns the servers in order.

    `user:password@` or `token@` before a host applies to that host and all later ones. In credentials, write `@`, `:`, `,`
    and `/` as %40, %3A, %2C and %2F. Raises LocalError for an invalid URL, without showing credentials.
    """
    scheme, sep, rest = url.partition("://")
    if not sep or scheme not in SCHEMES:
        raise LocalError("backbone: not a NATS address; write it as nats://HOST:PORT")
    login: dict[str, str | None] = {}
    servers = []
    for part in rest.rstrip("/").split(","):
        part_scheme, sep, part = part.strip().rpartition("://")
        if sep and part_scheme != scheme:
            raise LocalError(f"backbone {scheme}://…: two schemes in one address; write it as two addresses")
        userinfo, at_sign, host_port = part.rpartition("@")
        if at_sign:
            login = _parse_userinfo(userinfo)
        servers.append(ServerAddress(_parse_host_port(host_port, scheme), scheme == "tls", **login))
    return servers


def _parse_userinfo(userinfo: str) -> dict[str, str | None]:
    user, colon, password = userinfo.partition(":")
    if colon:
        return {"user": unquote(user), "password": unquote(password)}
    return {"token": unquote(userinfo)}


def _parse_host_port(text: str, scheme: str) -> Addr:
    try:
        parts = urlsplit(f"//{text}")
        host = parts.hostname
        port = parts.port
        has_suffix = parts.path or parts.query or parts.fragment or text.endswith(":")
        if not host or port == 0 or has_suffix:
            raise ValueError
    except ValueError:
        excerpt = text if len(text) <= 80 else text[:79] + "…"
        raise LocalError(
            f"backbone {scheme}://{excerpt}: not HOST:PORT; write it as nats://HOST:PORT"
        ) from None
    return host, port or DEFAULT_PORT


class Bucket(msgspec.Struct, frozen=True):
    """A NATS key-value bucket, which keeps the latest value of each key for `ttl_s` seconds."""

    name: str
    ttl_s: int

    @property
    def stream(self) -> str:
        return f"KV_{self.name}"

    def subject(self, key: str) -> str:
        return f"$KV.{self.name}.{key}"


class StoredValue(msgspec.Struct, frozen=True):
    """A stored value, empty if the key was deleted. `stored_s` is in Unix seconds of the server's clock."""

    key: str
    value: bytes
    revision: int
    stored_s: float
