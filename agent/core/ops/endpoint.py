"""The address of a probe: `HOST:PORT` or a URL, as `qd reach`, checks and the health of daemons name it. Pure."""

from __future__ import annotations

import ipaddress
import re
from urllib.parse import SplitResult, quote, urljoin, urlsplit

import msgspec

from discovery.errors import LocalError

TEXT_MAX = 2048
HOST_MAX = 253
PORTS = {"http": 80, "https": 443, "dns": 53}
"""Default port of each scheme that has one."""
REACH_SCHEMES = ("http", "https", "tls", "tcp")
REACH_FORMS = "write HOST:PORT, https://HOST/PATH, http://HOST/PATH or tls://HOST:PORT"
CHECK_SCHEMES = (*REACH_SCHEMES, "dns", "ping")
CHECK_FORMS = "write https://HOST/PATH, http://HOST/PATH, tcp://HOST:PORT, tls://HOST:PORT, dns://[SERVER/]NAME or ping://HOST"
PATH_SAFE = "/%:@!$&'()*+,;=~"
OWN_HEADERS = ("host", "connection", "content-length", "transfer-encoding", "upgrade", "expect")
"""Headers that decide how a request and its answer are sent."""
_NAME = r"(?:[a-z0-9_][a-z0-9_-]{0,62}\.)*[a-z0-9_][a-z0-9_-]{0,62}\.?"


class Endpoint(msgspec.Struct, frozen=True):
    """The place that a probe connects to, and the protocol that it tries there."""

    host: str
    """A name in ASCII, or an address; a link-local one ends with `%INTERFACE`. For `dns` the name that is looked up."""
    port: int
    """For `dns` the port of the server; 0 for `ping`."""
    scheme: str = "tcp"
    """One of CHECK_SCHEMES."""
    path: str = ""
    """Path and query of a URL, as they are sent."""
    server: str = ""
    """For `dns` the server that is asked; without one, the host looks the name up as its programs do."""

    @property
    def kind(self) -> str:
        """The scheme, with `http` for `https`."""
        return "http" if self.uses_http else self.scheme

    @property
    def uses_tls(self) -> bool:
        return self.scheme in ("tls", "https")

    @property
    def uses_http(self) -> bool:
        return self.scheme in ("http", "https")

    @property
    def origin(self) -> tuple[str, str, int]:
        return self.scheme, self.host, self.port

    @property
    def host_header(self) -> str:
        host = f"[{self.host.partition('%')[0]}]" if ":" in self.host else self.host
        return host if self.port == PORTS.get(self.scheme) else f"{host}:{self.port}"


def parse_endpoint(text: str) -> Endpoint:
    """Returns the endpoint that `HOST:PORT` or a URL of `qd reach` names. Raises LocalError with one line for people."""
    return _parse(text, REACH_SCHEMES, REACH_FORMS)


def parse_check_url(text: str) -> Endpoint:
    """Returns the endpoint that the `url` of a check names. Raises LocalError with one line for people."""
    if "://" not in text:
        raise LocalError(f"{_without_login(text)[:60]!a}: not a URL; {CHECK_FORMS}")
    return _parse(text, CHECK_SCHEMES, CHECK_FORMS)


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
    except (ValueError, LocalError):
        return None


def check_header_name(name: str) -> None:
    """Raises LocalError unless a check may send a header of this name."""
    if not re.fullmatch(r"[-!#$%&'*+.^_`|~0-9a-zA-Z]{1,100}", name):
        raise LocalError(f"{name[:40]!a} is not a valid header name; use one such as Authorization")
    if name.lower() in OWN_HEADERS:
        raise LocalError(f"a check sets the header {name} automatically; leave it out")


def means_own_host(host: str) -> bool:
    """Returns True for a name or address by which each machine reaches itself, and no other."""
    name = host.lower().rstrip(".")
    if _is_address(name):
        return ipaddress.ip_address(name).is_loopback
    return name in ("localhost", "localhost.localdomain", "ip6-localhost") or name.endswith(".localhost")


def is_header_value(value: bytes) -> bool:
    """Returns True for one line without control characters. Blanks and line breaks around it are not sent."""
    return not re.search(rb"[\x00-\x08\x0a-\x1f\x7f]", value.strip())


def _parse(text: str, schemes: tuple[str, ...], forms: str, text_max: int = TEXT_MAX) -> Endpoint:
    shown = _without_login(text)
    if not text or len(text) > text_max or not text.isprintable() or " " in text:
        raise LocalError(f"{shown[:40]!a}: not an address; {forms}")
    scheme, mark, _ = text.partition("://")
    scheme = scheme.lower() if mark else "tcp"
    try:
        if scheme not in schemes:
            raise LocalError(f"can't check {shown.partition('://')[0]}; {forms}")
        parts, port = _split(text if mark else f"//{text}", forms)
        if not mark and (parts.path or parts.query or parts.fragment):
            raise LocalError(f"a path needs a URL; write https://{shown} or http://{shown}")
        return _endpoint(scheme, parts, port, forms)
    except LocalError as error:
        raise LocalError(f"{shown}: {error}") from None


def _without_login(text: str) -> str:
    """Returns the text without user and password, which no message repeats."""
    return re.sub(r"^((?:\w+://)?)(?:[^/]*|[^/]*:.*)@", r"\1…@", text[: 4 * TEXT_MAX], count=1)


def _split(url: str, forms: str) -> tuple[SplitResult, int | None]:
    """Returns the parts of a URL, and its port if it names one."""
    place = re.split(r"[/?#]", url.partition("//")[2], maxsplit=1)[0]
    if "@" in place:
        raise LocalError("leave out user and password; they would be visible to others")
    try:
        parts = urlsplit(url)
        if parts.port == 0 or not re.fullmatch(r"(\[[^]]*:[^]]*\]|[^][:]*)(:\d*)?", place):
            raise ValueError(place)
    except ValueError:
        bare = place.count(":") > 1 and "[" not in place
        hint = "put an IPv6 address in brackets, as in [::1]:443" if bare else forms
        raise LocalError(f"expected a host and a port from 1 to 65535; {hint}") from None
    return parts, parts.port


def _endpoint(scheme: str, parts: SplitResult, port: int | None, forms: str) -> Endpoint:
    host, rest = parts.hostname or "", parts.path.removeprefix("/")
    if scheme in ("http", "https"):
        path = quote(parts.path or "/", safe=PATH_SAFE)
        if parts.query:
            path += "?" + quote(parts.query, safe=f"{PATH_SAFE}?")
        return Endpoint(_ascii_host(host, forms), port or PORTS[scheme], scheme, path)
    if parts.query or parts.fragment or (rest and scheme != "dns"):
        raise LocalError(f"{scheme}:// takes no path or query; {forms}")
    if scheme == "dns":
        name, server = _ascii_host(rest.lower() or host, forms), host if rest else ""
        if _is_address(name) or (port and not server):
            raise LocalError("no name to look up; write dns://NAME or dns://SERVER/NAME")
        return Endpoint(name, port or PORTS[scheme], scheme, server=server and _ascii_host(server, forms))
    if scheme == "ping" and port:
        raise LocalError("ping takes no port; write ping://HOST or tcp://HOST:PORT")
    if scheme != "ping" and not port:
        raise LocalError(f"no port; {forms}")
    return Endpoint(_ascii_host(host, forms), port or 0, scheme)


def _ascii_host(host: str, forms: str) -> str:
    """Returns the name as it is looked up. Other letters than ASCII are encoded as browsers and curl do it (IDNA 2008)."""
    if not host:
        raise LocalError(f"no host; {forms}")
    if ":" in host:
        address, mark, interface = host.partition("%")
        interface = interface.removeprefix("25") or interface  # a URL writes % as %25
        if _is_address(address) and (not mark or re.fullmatch(r"[\w.-]{1,15}", interface, re.ASCII)):
            return address + mark + interface
    encoded = host
    if not host.isascii():
        import idna  # late: its tables are large

        try:
            encoded = idna.encode(host, uts46=True).decode()
        except UnicodeError:
            pass
    if len(encoded.rstrip(".")) > HOST_MAX or not re.fullmatch(_NAME, encoded):
        raise LocalError(f"invalid host name {host}; {forms}")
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
