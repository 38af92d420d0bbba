"""Detects the protocol of a local port with at most three connections, and suggests a check that would pass there."""

import asyncio
import contextlib
import ipaddress
import re

import msgspec

from agent.host.services.listeners import SYSTEMD, WILDCARD_ADDRESSES, Listener
from agent.mesh.network.probe import ProbeFailed, probe
from agent.mesh.network.probe.connection import connect, knock
from agent.protocol.lists.suggestions import Suggestion
from agent.protocol.ops.endpoint import Endpoint, parse_check_url
from agent.protocol.ops.probe_result import Expectation
from discovery.member import addr_text

LOOPBACK = "127.0.0.1"
CONNECT_TIMEOUT_S = 1.0
GREETING_S = 0.5
RESPONSE_TIMEOUT_S = 3.0
NO_HTTP_PROGRAMS = re.compile(
    r"""ssh|sshd.*|dropbear|tinysshd|endlessh|in\..*d|x?inetd|.*ftpd
    |postgres|postgresql|postmaster|pgbouncer|pgpool|mysqld?|mariadbd?|proxysql|mongo|mongo[ds]|mongodb|sqlservr|tnslsnr
    |(redis|valkey|keydb)(-server|-sentinel)?|memcached|slapd|ns-slapd|mosquitto|epmd
    |postfix|master|smtpd|opensmtpd|exim4?|sendmail(-mta)?|dovecot|(imap|pop3)-login|opendkim|opendmarc|spamd|clamd
    |cupsd?|cups-.*|lpd|p910nd|saned
    |named|unbound|dnsmasq|systemd-resolved?|smbd|rpcbind|rpc\..*|rsyncd?|rsyslogd|syslog-ng|openvpn|xrdp|x.*vnc""",
    re.VERBOSE,
)
"""Programs, units and images that are never sent an HTTP request: they would log an attack or a failed login, or print
the request."""
NO_HTTP_PORTS = {
    21: "ftp", 22: "ssh", 23: "telnet", 53: "dns", 111: "rpcbind", 139: "smb", 445: "smb", 873: "rsync",
    25: "smtp", 465: "smtp", 587: "smtp", 110: "pop3", 995: "pop3", 143: "imap", 993: "imap", 4190: "sieve",
    389: "ldap", 636: "ldap", 1883: "mqtt", 8883: "mqtt", 5672: "amqp", 2049: "nfs", 3389: "rdp", 5900: "vnc",
    1433: "mssql", 1521: "oracle", 3306: "mysql", 5432: "postgresql", 6379: "redis", 9042: "cassandra",
    11211: "memcached", 27017: "mongodb", 515: "lpd", 631: "ipp", 9100: "printer", 9101: "printer", 9102: "printer",
}  # fmt: skip
"""Well-known ports that are never sent an HTTP request, whichever program listens, with their protocols."""
DNS_PORT = 53
DNS_PROGRAMS = frozenset({"named", "unbound", "dnsmasq", "kresd", "pdns_recursor", "dnscrypt-proxy"})
EXPORTERS = re.compile(r".*[-_]exporter|prometheus.*")
"""Names of Prometheus exporters, which speak HTTP although they use the printer ports 9100 to 9102."""
TLS_PORTS = (2376, 5001, 8006, 8007, 8920, 10000, 10250)
"""Ports on which HTTPS is tried before HTTP, in addition to ports that end in 443."""


def short_name(service: str) -> str:
    """Strips the instance and suffix from a unit name: `postgresql@15-main.service` becomes `postgresql`."""
    return service.removesuffix(".service").partition("@")[0]


def speaks_no_http(listener: Listener) -> bool:
    names = {name.lower() for name in (*listener.programs, short_name(listener.service))}
    protocols = {NO_HTTP_PORTS.get(port or 0) for port in (listener.port, listener.inner_port)} - {None}
    if any(map(EXPORTERS.fullmatch, names)):
        protocols.discard("printer")
    return bool(protocols) or any(map(NO_HTTP_PROGRAMS.fullmatch, names))


def own_address(listener: Listener) -> str:
    """Returns the address at which this host reaches a listener, preferring 127.0.0.1 and then other loopback
    addresses."""
    found = [
        ipaddress.ip_address(LOOPBACK if each in WILDCARD_ADDRESSES else each) for each in listener.addresses
    ]
    return str(min(found, key=lambda each: (str(each) != LOOPBACK, not each.is_loopback, each.version)))


def is_expectable(status: int) -> bool:
    """Returns False if a suggested check shouldn't accept this HTTP status: a bad request, or a temporary error."""
    return status < 500 and status not in (400, 408, 429)


async def try_port(listener: Listener) -> Suggestion:
    """Tests a listening port, and returns a suggested check."""
    is_dns_port = DNS_PORT in (listener.port, listener.inner_port)
    if is_dns_port or listener.programs & DNS_PROGRAMS:
        suggestion = await _by_dns(listener)
        if suggestion is not None:
            return suggestion
    suggestion = await _try_connection(listener)
    if is_dns_port:
        advice = f"to test lookups, use {_dns_url(listener, 'NAME')} with a name that this server resolves"
        return msgspec.structs.replace(suggestion, note=advice)
    return suggestion


async def _by_dns(listener: Listener) -> Suggestion | None:
    """Suggests a DNS check if the server resolves `localhost`, which it does without asking another server."""
    url = _dns_url(listener, "localhost")
    response = await probe(parse_check_url(url), RESPONSE_TIMEOUT_S)
    if not response.ok:
        return None
    note = "replace localhost with one of your names to test zones or forwarding too"
    return Suggestion(service=_service(listener), port=listener.port, url=url, note=note)


def _dns_url(listener: Listener, name: str) -> str:
    server = addr_text((own_address(listener), listener.port)).removesuffix(f":{DNS_PORT}")
    return f"dns://{server}/{name}"


async def _try_connection(listener: Listener) -> Suggestion:
    """Suggests an HTTP or TCP check. Redirects aren't followed: they may lead to another host."""
    address = own_address(listener)
    is_tcp = speaks_no_http(listener)
    if listener.service == SYSTEMD and not is_tcp:
        return _tcp(
            listener, address, off="systemd starts its service on demand, so a request would keep it running"
        )
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await knock(address, listener.port)
        is_tcp = is_tcp or await _greets(address, listener.port)  # an HTTP server never sends first
    except TimeoutError:
        return _tcp(listener, address, off="no response")
    except ProbeFailed as error:
        if error.result == "refused" and listener.addresses == ("::",):  # the socket is IPv6-only
            return await _try_connection(listener._replace(addresses=("::1",)))
        return _tcp(listener, address, off=error.detail)
    return _tcp(listener, address) if is_tcp else await _by_http(listener, address)


async def _greets(address: str, port: int) -> bool:
    """Returns True if the server sends a banner first, as SSH, SMTP and MySQL do. Sends nothing.

    Raises ProbeFailed or TimeoutError if the connection fails.
    """
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        connection = await connect(address, port)
    with contextlib.closing(connection), contextlib.suppress(OSError):
        async with asyncio.timeout(GREETING_S):
            return bool(await connection.receive())
    return False


async def _by_http(listener: Listener, address: str) -> Suggestion:
    """Suggests an HTTP or HTTPS check if the port gives a usable response, and otherwise a TCP check."""
    note = ""
    for scheme in _schemes(listener):
        endpoint = Endpoint(address, listener.port, scheme, "/")
        response = await probe(endpoint, RESPONSE_TIMEOUT_S, Expectation(verify=False))
        if response.no_connection or response.result == "unable":
            return _tcp(listener, address, off=response.detail or "no response")
        if scheme == "http" and response.result == "timeout" and response.status is None:
            break  # a TLS server would have rejected the request
        # None means that no HTTP response arrived.
        status = response.status
        if status:
            note = f"/ returns {response.detail}, so only the port is checked"
        if status is None or status == 400:
            continue  # many TLS ports respond to plain HTTP with 400
        if not is_expectable(status):
            break
        advice = f"/ returns {response.detail}; a path that returns 200 is a better check"
        return Suggestion(
            service=_service(listener),
            port=listener.port,
            url=f"{scheme}://{endpoint.host_header}/",
            status=status if status >= 300 else None,
            note=advice if status >= 400 else "",
        )
    return msgspec.structs.replace(_tcp(listener, address), note=note)


def _schemes(listener: Listener) -> tuple[str, str]:
    """Returns `http` and `https` in the order in which to try them on a port.

    The likelier scheme comes first, because a wrong guess leaves a bad request in the web server's log.
    """
    ports = (listener.port, listener.inner_port or 0)
    is_tls = any(port % 1000 == 443 or port in TLS_PORTS for port in ports)
    return ("https", "http") if is_tls else ("http", "https")


def _tcp(listener: Listener, address: str, off: str = "") -> Suggestion:
    """Returns a suggested TCP check. A non-empty `off` is the reason why the check should stay disabled."""
    url = f"tcp://{Endpoint(address, listener.port).host_header}"
    return Suggestion(service=_service(listener), port=listener.port, url=url, off=off)


def _service(listener: Listener) -> str:
    """Returns a readable service name for a listener. A socket held by systemd is named after its port's protocol."""
    if listener.service == SYSTEMD:
        return NO_HTTP_PORTS.get(listener.port, f"port-{listener.port}")
    return short_name(listener.service)
