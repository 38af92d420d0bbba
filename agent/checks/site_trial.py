"""Suggests a check for each virtual host of a web server. A check of the port alone sees only the default site."""

import logging
import re
from collections.abc import Iterable

import msgspec

from agent.checks.port_trial import RESPONSE_TIMEOUT_S, is_expectable, own_address, short_name
from agent.host.services.listeners import Listener
from agent.mesh.network.probe import probe
from agent.protocol.lists.suggestions import Suggestion
from agent.protocol.ops.endpoint import Endpoint, parse_check_url
from agent.protocol.ops.probe_result import Expectation
from agent.spec.spec_file import CheckSpec
from agent.system.network.addresses import is_numeric
from agent.system.processes.reader import Reader, ReaderFailed
from discovery.wording import some_names

logger = logging.getLogger(__name__)

READ_TIMEOUT_S = 5.0
CONFIG_KINDS = {
    "nginx": "nginx",
    "openresty": "nginx",
    "apache2": "apache",
    "httpd": "apache",
    "caddy": "caddy",
}
OTHER_PROXIES = frozenset({"haproxy", "traefik", "lighttpd", "envoy", "varnishd"})
UNREADABLE = (
    "this checks only the default site, because the server names can't be read; add a check for each site"
)
CATCH_ALL_NAMES = ("", "_", "localhost")
_EXACT_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}(?:\.[a-z0-9_-]{1,63}){0,9}")


class WebServer(msgspec.Struct, frozen=True):
    kind: str
    pid: int


class Site(msgspec.Struct, frozen=True):
    name: str
    port: int
    uses_tls: bool


class Sites(msgspec.Struct, frozen=True):
    sites: list[Site]


READER = Reader("agent.checks.server_names:read_sites", WebServer, Sites, is_heavy=False)


def web_server_of(listener: Listener) -> WebServer | None:
    """Returns the web server that listens on a port, or None unless its configuration format is supported."""
    for program, kind in CONFIG_KINDS.items():
        if program in listener.programs and listener.pid is not None:
            return WebServer(kind, listener.pid)
    return None


async def read_sites(server: WebServer) -> list[Site] | None:
    """Returns a server's virtual hosts, or None if they are unknown."""
    try:
        return (await READER.run(server, READ_TIMEOUT_S)).sites
    except ReaderFailed as error:
        logger.debug("the server names of %s can't be read: %s", server, error)
        return None


def sites_at(listener: Listener, sites: list[Site] | None) -> tuple[list[Site], str]:
    """Returns (sites, note) for the virtual hosts that a web server serves on a listening port.

    Only sites with an exact hostname can be checked, and are returned. The note is for the user: it names the sites
    with a pattern such as `*.example.org`, or says that the configuration is unreadable (`sites` is None).
    """
    if sites is None:
        may_have_sites = bool(listener.programs & {*CONFIG_KINDS, *OTHER_PROXIES})
        return [], UNREADABLE if may_have_sites else ""
    exact = []
    patterns = []
    for site in sites:
        if site.port != (listener.inner_port or listener.port) or site.name in CATCH_ALL_NAMES:
            continue
        if len(site.name) > 253 or not _EXACT_NAME.fullmatch(site.name):
            patterns.append(site.name[:80])
        elif not is_numeric((site.name, 0)):
            exact.append(site)
    note = f"the server also has sites for {some_names(patterns)}; add a check for each" if patterns else ""
    return exact, note


def checked_sites(checks: Iterable[CheckSpec]) -> set[tuple[str, int]]:
    """Returns the server name and port that each HTTP check requests."""
    requested = set()
    for check in checks:
        endpoint = parse_check_url(check.url) if check.url else None
        if endpoint is not None and endpoint.uses_http:
            headers = {name.lower(): value for name, value in check.headers.items()}
            name = headers.get("host", endpoint.host).partition(":")[0]
            requested.add((name.lower(), endpoint.port))
    return requested


async def try_site(listener: Listener, site: Site) -> Suggestion:
    """Requests `/` of a site once, at this host's own address: the site's name may resolve to another host."""
    scheme = "https" if site.uses_tls else "http"
    endpoint = Endpoint(own_address(listener), listener.port, scheme, "/")
    expected = Expectation(verify=False, headers=(("Host", site.name),), tls_name=site.name)
    response = await probe(endpoint, RESPONSE_TIMEOUT_S, expected)
    suggestion = Suggestion(
        service=short_name(listener.service),
        port=listener.port,
        url=f"{scheme}://{endpoint.host_header}/",
        server_name=site.name,
    )
    if response.status is None or not is_expectable(response.status):
        reason = f"{site.name} is down ({response.detail}); repair the site, then add this check"
        return msgspec.structs.replace(suggestion, off=reason)
    if response.status >= 300:
        return msgspec.structs.replace(suggestion, status=response.status)
    return suggestion
