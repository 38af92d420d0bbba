"""Parses the target of a probe, `HOST:PORT` or a URL, for `qd reach`, checks and daemon health checks. Pure."""

import ipaddress
import re
from collections.abc import Container, Iterable
from urllib.parse import SplitResult, quote, urljoin, urlsplit

import msgspec
lazy import idna

from agent.protocol.ops.check_kinds import CHECK_KINDS, CheckKind
from discovery.errors import LocalError

TEXT_MAX = 2048
HOST_MAX = 253
REACH_SCHEMES = ("http", "https", "tls", "tcp")
REACH_FORMS = "write HOST:PORT, https://HOST/PATH, http://HOST/PATH or tls://HOST:PORT"
_URL_FORMS = [kind.url_form for kind in CHECK_KINDS.values()]
CHECK_FORMS = f"write {', '.join(_URL_FORMS[:-1])} or {_URL_FORMS[-1]}"
PATH_SAFE = "/%:@!$&'()*+,;=~"
OWN_HEADERS = ("host", "connection", "content-length", "transfer-encoding", "upgrade", "expect")
"""Headers that control the HTTP transfer. The probe sets them, so a check may not."""
PARAMETER_MARK = "?"
"""Prefix of a key in a check's `secrets` that names a query parameter instead of a header."""
_HOST_NAME = r"(?:[a-z0-9_][a-z0-9_-]{0,62}\.)*[a-z0-9_][a-z0-9_-]{0,62}\.?"


class Endpoint(msgspec.Struct, frozen=True):
    """The host, port and protocol that a probe tests."""

    host: str
    """An ASCII host name or an IP address; for `dns`, the name to resolve. Link-local addresses end with `%INTERFACE`."""
    port: int
    """For `dns` the port of the server; 0 for `ping`."""
    scheme: str = "tcp"
    """A key of CHECK_KINDS."""
    path: str = ""
    """Path and query of a URL, as they are sent."""
    server: str = ""
    """For `dns`, the name server to query. Empty to use the system's resolver."""

    @property
    def check_kind(self) -> CheckKind:
        return CHECK_KINDS[self.scheme]

    @property
    def kind(self) -> str:
        """The name of the check's kind, such as `http` for an https:// URL."""
        return self.check_kind.name

    @property
    def is_dns_query(self) -> bool:
        return self.check_kind.path == "dns_name"

    @property
    def connect_host(self) -> str:
        """The host that the probe sends packets to. Empty for a DNS query through the system's resolver."""
        return self.server if self.is_dns_query else self.host

    @property
    def uses_tls(self) -> bool:
        return self.check_kind.uses_tls

    @property
    def uses_http(self) -> bool:
        return self.kind == "http"

    @property
    def origin(self) -> tuple[str, str, int]:
        return self.scheme, self.host, self.port

    @property
    def host_header(self) -> str:
        host = f"[{self.host.partition('%')[0]}]" if ":" in self.host else self.host
        return host if self.port == self.check_kind.default_port else f"{host}:{self.port}"


def parse_endpoint(text: str) -> Endpoint:
    """Parses `HOST:PORT` or a URL that `qd reach` supports. Raises LocalError if the text is invalid."""
    return _parse(text, REACH_SCHEMES, REACH_FORMS)


def parse_check_url(text: str) -> Endpoint:
    """Parses the `url` of a check. Raises LocalError if the URL is invalid."""
    if "://" not in text:
        raise LocalError(f"{_without_login(text)[:60]!a}: not a URL; {CHECK_FORMS}")
    return _parse(text, CHECK_KINDS, CHECK_FORMS)


def redirect_target(source: Endpoint, location: bytes) -> Endpoint | None:
    """Returns the endpoint that a `Location` header leads to; None unless it is a usable http or https URL."""
    try:
        text = location.decode().replace(" ", "%20")
    except UnicodeDecodeError:
        text = quote(location, safe=f"{PATH_SAFE}?#")
    host = f"[{source.host}]" if ":" in source.host else source.host
    try:
        url = urljoin(f"{source.scheme}://{host}:{source.port}{source.path}", text)
        return _parse(url, ("http", "https"), "", 4 * TEXT_MAX)
    except ValueError, LocalError:
        return None


def is_parameter_name(name: str) -> bool:
    return re.fullmatch(r"[-\w.~%\[\]]{1,100}", name, re.ASCII) is not None


def with_parameters(endpoint: Endpoint, secrets: Iterable[tuple[str, bytes]]) -> Endpoint:
    """Returns the endpoint with a check's secret query parameters appended to its URL. Other secrets are ignored."""
    path = endpoint.path
    for name, value in secrets:
        if name.startswith(PARAMETER_MARK):
            # The value is sent as it would be written in the URL, so `%` and `+` keep their meaning.
            text = quote(value, safe=PATH_SAFE.replace("&", ""))
            path += f"{'&' if '?' in path else '?'}{name[1:]}={text}"
    return msgspec.structs.replace(endpoint, path=path)


def check_header_name(name: str) -> None:
    """Raises LocalError unless a check may send a header of this name."""
    if not re.fullmatch(r"[-!#$%&'*+.^_`|~0-9a-zA-Z]{1,100}", name):
        raise LocalError(f"{name[:40]!a} is not a valid header name; use one such as Authorization")
    if name.lower() in OWN_HEADERS:
        raise LocalError(f"a check sets the header {name} automatically; leave it out")


def is_loopback_host(host: str) -> bool:
    """Returns True if `host` is a loopback address or a name for one, such as `localhost`."""
    name = host.lower().rstrip(".")
    if _is_address(name):
        return ipaddress.ip_address(name).is_loopback
    return name in ("localhost", "localhost.localdomain", "ip6-localhost") or name.endswith(".localhost")


def is_header_value(value: bytes) -> bool:
    """Returns True if a value has no control characters. Ignores surrounding whitespace, which isn't sent."""
    return not re.search(rb"[\x00-\x08\x0a-\x1f\x7f]", value.strip())


def _parse(text: str, schemes: Container[str], syntax_hint: str, max_chars: int = TEXT_MAX) -> Endpoint:
    """Parses a URL with one of the allowed `schemes`, or `HOST:PORT`, which means TCP.

    Raises LocalError for invalid text. `syntax_hint` describes the valid forms in error messages.
    """
    # Error messages quote the address, and must not reveal a password in it.
    safe_text = _without_login(text)
    if not text or len(text) > max_chars or not text.isprintable() or " " in text:
        raise LocalError(f"{safe_text[:40]!a}: not an address; {syntax_hint}")
    scheme, separator, _ = text.partition("://")
    scheme = scheme.lower() if separator else "tcp"
    try:
        if scheme not in schemes:
            raise LocalError(f"can't check {safe_text.partition('://')[0]}; {syntax_hint}")
        parts, port = _split_url(text if separator else f"//{text}", syntax_hint)
        if not separator and (parts.path or parts.query or parts.fragment):
            raise LocalError(f"a path needs a URL; write https://{safe_text} or http://{safe_text}")
        return _build_endpoint(scheme, parts, port, syntax_hint)
    except LocalError as error:
        raise LocalError(f"{safe_text}: {error}") from None


def _without_login(text: str) -> str:
    """Replaces the user and password in an address with `…`, so that an error message can quote the address."""
    return re.sub(r"^((?:\w+://)?)(?:[^/]*|[^/]*:.*)@", r"\1…@", text[: 4 * TEXT_MAX], count=1)


def _split_url(url: str, syntax_hint: str) -> tuple[SplitResult, int | None]:
    """Returns (parts, port), where port is None if the URL has none. Raises LocalError for a login or a bad port."""
    authority = re.split(r"[/?#]", url.partition("//")[2], maxsplit=1)[0]
    if "@" in authority:
        raise LocalError("leave out user and password; they would be visible to others")
    try:
        parts = urlsplit(url)
        if parts.port == 0 or not re.fullmatch(r"(\[[^]]*:[^]]*\]|[^][:]*)(:\d*)?", authority):
            raise ValueError(authority)
    except ValueError:
        is_bare_ipv6 = authority.count(":") > 1 and "[" not in authority
        hint = "put an IPv6 address in brackets, as in [::1]:443" if is_bare_ipv6 else syntax_hint
        raise LocalError(f"expected a host and a port from 1 to 65535; {hint}") from None
    return parts, parts.port


def _build_endpoint(scheme: str, parts: SplitResult, port: int | None, syntax_hint: str) -> Endpoint:
    kind = CHECK_KINDS[scheme]
    has_forbidden_path = kind.path == "forbidden" and parts.path not in ("", "/")
    path = ""
    if kind.path == "request":
        path = quote(parts.path or "/", safe=PATH_SAFE)
        if parts.query:
            path += "?" + quote(parts.query, safe=f"{PATH_SAFE}?")
    elif parts.query or parts.fragment or has_forbidden_path:
        raise LocalError(f"{scheme}:// takes no path or query; {syntax_hint}")

    port = _effective_port(kind, port, syntax_hint)
    if kind.path == "dns_name":
        return _build_dns_endpoint(scheme, parts, port, syntax_hint)
    return Endpoint(_ascii_host(parts.hostname or "", syntax_hint), port, scheme, path)


def _effective_port(kind: CheckKind, port: int | None, syntax_hint: str) -> int:
    """Returns the URL's port or the default; 0 for ICMP. Raises LocalError if a port is missing or not allowed."""
    if kind.transport == "icmp":
        if port:
            raise LocalError(f"{kind.name} takes no port; write {kind.url_form} or tcp://HOST:PORT")
        return 0
    port = port or kind.default_port
    if not port:
        raise LocalError(f"no port; {syntax_hint}")
    return port


def _build_dns_endpoint(scheme: str, parts: SplitResult, port: int, syntax_hint: str) -> Endpoint:
    """Returns the endpoint for `dns://NAME` or `dns://SERVER/NAME`."""
    host = parts.hostname or ""
    path = parts.path.removeprefix("/")
    name = _ascii_host(path.lower() or host, syntax_hint)
    server = host if path else ""
    if _is_address(name) or (parts.port and not server):
        raise LocalError(f"no name to look up; write {scheme}://NAME or {scheme}://SERVER/NAME")
    if server:
        server = _ascii_host(server, syntax_hint)
    return Endpoint(name, port, scheme, server=server)


def _ascii_host(host: str, syntax_hint: str) -> str:
    """Validates a host name or address, and returns its ASCII form (IDNA 2008, as in browsers and curl)."""
    if not host:
        raise LocalError(f"no host; {syntax_hint}")
    if ":" in host:
        # An IPv6 address, optionally with an interface, as in `fe80::1%eth0`. Anything else is rejected below.
        address, separator, interface = host.partition("%")
        interface = interface.removeprefix("25") or interface  # a URL writes % as %25
        if _is_address(address) and (not separator or re.fullmatch(r"[\w.-]{1,15}", interface, re.ASCII)):
            return address + separator + interface
    encoded = host
    if not host.isascii():
        try:
            encoded = idna.encode(host, uts46=True).decode()
        except UnicodeError:
            pass  # The name stays non-ASCII, and is rejected below.
    if len(encoded.rstrip(".")) > HOST_MAX or not re.fullmatch(_HOST_NAME, encoded):
        raise LocalError(f"invalid host name {host}; {syntax_hint}")
    if re.fullmatch(r"(\d+\.){3}\d+", encoded) and not _is_address(encoded):
        raise LocalError(
            f"invalid IP address {host}; write four numbers from 0 to 255, without leading zeros"
        )
    return encoded


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
