"""The table of the kinds of URL checks. Pure.

URL parsing, spec validation, the `kind` column and the choice of the probe all derive from this table.
CONTRIBUTING.md shows how to add a kind.
"""

from typing import Literal

import msgspec


class CheckKind(msgspec.Struct, frozen=True):
    """Declares how checks with one URL scheme are written and probed."""

    name: str
    """The value of the `kind` column of `qd checks`. Several schemes may share a name."""
    url_form: str
    """The URL's syntax as error messages show it, such as `tcp://HOST:PORT`."""
    probe: str
    """The probe function as `module:function` within `agent.mesh.network.probe`. It is imported at its first use."""
    default_port: int | None = None
    """None if the URL must include a port, or if the transport has no ports."""
    keys: tuple[str, ...] = ()
    """The protocol's own `[[check]]` keys. A key that any kind lists here is rejected for the kinds that don't."""
    transport: Literal["tcp", "udp", "icmp"] = "tcp"
    uses_tls: bool = False
    path: Literal["forbidden", "request", "dns_name"] = "forbidden"
    """The meaning of the URL's path: not allowed, sent in the request, or the name to resolve."""


HTTP_KEYS = ("contains", "status", "secrets", "method", "body", "headers", "absent", "redirects")
TLS_KEYS = ("verify", "tls_name", "ca")

CHECK_KINDS: dict[str, CheckKind] = {
    "https": CheckKind("http", "https://HOST/PATH", "http_probe:probe_http",
        default_port=443, keys=(*HTTP_KEYS, *TLS_KEYS), uses_tls=True, path="request"),
    # `verify` and `ca` apply because http may redirect to https.
    "http": CheckKind("http", "http://HOST/PATH", "http_probe:probe_http",
        default_port=80, keys=(*HTTP_KEYS, "verify", "ca"), path="request"),
    "tcp": CheckKind("tcp", "tcp://HOST:PORT", "prober:probe_connection"),
    "tls": CheckKind("tls", "tls://HOST:PORT", "prober:probe_connection",
        keys=TLS_KEYS, uses_tls=True),
    "dns": CheckKind("dns", "dns://[SERVER/]NAME", "dns_probe:probe_dns",
        default_port=53, keys=("contains",), transport="udp", path="dns_name"),
    "ping": CheckKind("ping", "ping://HOST", "ping:probe_ping", transport="icmp"),
}  # fmt: skip
"""The kinds by URL scheme, in the order in which messages list them."""
