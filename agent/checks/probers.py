"""Chooses the aggregators and each check's probing hosts, and finds the hosts on which a target runs. No I/O.

Every host computes the same choice from the members and their network information, so no coordinator is needed."""

import hashlib
import ipaddress
import zlib
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, lru_cache
from itertools import zip_longest
from math import inf
from typing import NamedTuple

import msgspec

from agent.checks.reports import HostView
from agent.protocol.ops.endpoint import Endpoint, is_loopback_host, parse_check_url
from agent.spec.check_rules import COUNT, FAILURES, every_ms
from agent.spec.secret_rights import may_use_secrets
from agent.spec.selector import CONSOLE, read_selector
from agent.spec.spec_file import CheckSpec
from discovery.identity import id_text
from discovery.nat import is_public

AGGREGATORS = 3
POOL = 24
"""Number of candidate hosts, per `on` selector, from which probing hosts are chosen. Candidates exchange their network
information."""
ALL_HOSTS = 2**31


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """A node of the mesh, online (`present`) or offline."""

    id: int
    name: str
    kind: str = "compute"
    tags: Mapping[str, str] = {}
    workstation: bool = False
    present: bool = True
    limited: bool = False
    """True if the host's `max_role` setting or its restriction forbids probing."""
    is_read_only: bool = False
    """True if the host probes like any other, but runs no command checks."""
    lacks_secrets: bool = False
    """True if the host was admitted without the right `secrets`."""
    planned: bool = False
    """True if the host is in planned maintenance."""
    may_stay_off: bool = False
    """True if the host's absence raises no `host down`."""
    has_wrong_clock: bool = False
    incarnation: int = 0
    addresses: tuple[str, ...] = ()
    outside: str = ""
    """Public address of the host's NAT router; empty if unknown."""

    @property
    def key(self) -> str:
        return id_text(self.id)

    @property
    def is_server(self) -> bool:
        """False for a console or workstation, which is never treated as the host of a check's target."""
        return self.kind != CONSOLE and not self.workstation


class Absence(NamedTuple):
    """The monotonic times at which this node last saw a host go offline, and come back."""

    left_s: float
    back_s: float = inf


class Target(NamedTuple):
    """A URL check with its parsed endpoint and probe interval."""

    check: CheckSpec
    endpoint: Endpoint
    host: str
    """The hostname or address that probes connect to; empty for a DNS check that names no server."""
    is_name: bool
    every_s: float
    stamp: int
    """Checksum of the check's settings that affect a probe's result, to detect results of an outdated spec."""
    is_per_host: bool
    """True for a loopback address with an `on` selector. That is a different target on each selected host."""

    @classmethod
    def of(cls, check: CheckSpec) -> Target:
        endpoint = parse_check_url(check.url or "")
        host = endpoint.connect_host
        keys = check.url, check.contains, check.status, check.secrets, check.verify
        extra = check.method, check.body, check.headers or None, check.absent, check.redirects, check.failures
        # Hosts compare this checksum, also during an upgrade. So a key that the check doesn't use must not change it.
        uses_extra_keys = any(each is not None for each in extra)
        stamp = zlib.crc32(msgspec.json.encode(keys + extra if uses_extra_keys else keys))
        stamp = zlib.crc32(((check.tls_name or "") + (check.ca or "")).encode(), stamp)
        is_name = bool(host) and _ip(host) is None
        is_per_host = bool(check.on.strip()) and _is_own_address(host)
        return cls(check, endpoint, host, is_name, every_ms(check) / 1000, stamp, is_per_host)

    @property
    def max_probers(self) -> int:
        """Maximum number of probing hosts."""
        return ALL_HOSTS if self.is_per_host else self.check.count or COUNT

    @property
    def failures(self) -> int:
        """Number of consecutive failed probes at which a probing host considers the target down."""
        return self.check.failures or FAILURES

    def addresses(self, view: HostView | None) -> tuple[str, ...]:
        """Returns the target's IP addresses, as last resolved by the host that `view` describes."""
        if not self.is_name:
            return (self.host,) if self.host else ()
        return () if view is None else view.names.get(self.host, ())

    def is_on(self, view: HostView | None) -> bool:
        """Returns True if the target is on the host that `view` describes."""
        own = {text.partition("/")[0] for text in view.interfaces} if view else set()
        return _is_own_address(self.host) or any(
            each in own or is_within(each, ()) for each in self.addresses(view)
        )


def _is_own_address(host: str) -> bool:
    return is_loopback_host(host) or host in ("0.0.0.0", "::")


@lru_cache(4096)
def _ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        return None


@lru_cache(4096)
def is_within(address: str, interfaces: tuple[str, ...]) -> bool:
    """Returns True if `address` is loopback, or in the subnet of one of the `interfaces`.

    Single-address subnets, common in VPNs, are ignored because they don't show what is reachable. Tailscale's range is
    the exception."""
    ip = _ip(address)
    return ip is not None and (ip.is_loopback or any(ip in network for network in _networks(interfaces)))


@lru_cache(256)
def _networks(interfaces: tuple[str, ...]) -> list[ipaddress.IPv4Network | ipaddress.IPv6Network]:
    found = []
    for text in interfaces:
        try:
            network = ipaddress.ip_network(text, strict=False)
        except ValueError:
            continue
        if network.num_addresses > 1:
            found.append(network)
        elif text.startswith("100.") and not is_public(text):
            found.append(ipaddress.ip_network("100.64.0.0/10"))  # Tailscale
    return found


def _site(host: Host) -> str:
    """Returns a key that is equal for hosts in one network: the NAT router's address, or a /24 or /48 prefix."""
    if host.outside:
        return host.outside
    # Prefer IPv4, then public addresses, then addresses outside Tailscale's range.
    address = min(
        host.addresses, key=lambda a: (":" in a, not is_public(a), a.startswith("100.")), default=""
    )
    if ":" in address:
        return ":".join(address.split(":")[:3])
    return address.rpartition(".")[0]


def _weight(subject: str, host: Host) -> bytes:
    """Returns a host's rank for `subject` in rendezvous hashing."""
    return hashlib.blake2s(f"{subject}\0{host.id}".encode(), digest_size=8).digest()


def _spread(subject: str, hosts: Iterable[Host], count: int) -> list[Host]:
    """Chooses up to `count` hosts, spread over as many networks as possible.

    Hosts are ranked by rendezvous hashing with the key `subject`, so the choice changes little when a host joins or
    leaves.
    """
    sites: dict[str, list[Host]] = {}
    for host in sorted(hosts, key=lambda host: _weight(subject, host)):
        sites.setdefault(_site(host), []).append(host)
    return [host for turn in zip_longest(*sites.values()) for host in turn if host is not None][:count]


class Roster:
    """A snapshot of the mesh's members, from which the aggregators and probing hosts are derived."""

    def __init__(self, hosts: Iterable[Host] = ()) -> None:
        self.hosts = {host.key: host for host in hosts}
        self._matching: dict[str, list[Host]] = {}
        self._pools: dict[tuple[str, int], list[Host]] = {}

    @cached_property
    def aggregators(self) -> list[str]:
        """Ids of the hosts that evaluate all checks and store their history, in the order in which to query them."""
        present = [host for host in self.hosts.values() if host.present and host.kind != CONSOLE]
        able = [host for host in present if not host.workstation] or present
        # The seed "keepers" must not change: all agents have to choose the same hosts, also during an upgrade.
        able.sort(key=lambda host: (host.limited, _weight("keepers", host)))
        return [host.key for host in sorted(able[:AGGREGATORS], key=lambda host: host.has_wrong_clock)]

    @cached_property
    def has_quorum(self) -> bool:
        """True if more than half of the hosts are online, not counting consoles and workstations."""
        servers = [host for host in self.hosts.values() if host.is_server]
        return 2 * sum(host.present for host in servers) > len(servers)

    @cached_property
    def _away(self) -> list[Host]:
        return [host for host in self.matching("") if not host.present and not host.limited]

    def matching(self, on: str) -> list[Host]:
        """Returns the hosts that the selector `on` matches, including offline hosts."""
        if on not in self._matching:
            selector = read_selector(on)
            self._matching[on] = [host for host in self.hosts.values() if selector.matches(host)]
        return self._matching[on]

    def runners(self, on: str) -> list[Host]:
        """Returns the hosts that must run a command check with the selector `on`, including offline hosts."""
        hosts = (host for host in self.matching(on) if host.kind != CONSOLE)
        return [host for host in hosts if not host.limited and not host.is_read_only]

    def matches_only_read_only(self, on: str) -> bool:
        """Returns True if the selector `on` matches hosts, and all of them are read-only."""
        hosts = [host for host in self.matching(on) if host.kind != CONSOLE]
        return bool(hosts) and all(host.is_read_only for host in hosts)

    def pool(self, on: str = "", count: int = COUNT) -> list[Host]:
        """Returns the online hosts that are candidates for probing a check with the selector `on`."""
        key = on, max(POOL, count)
        if key not in self._pools:
            able = [host for host in self.matching(on) if host.present and not host.limited]
            chosen = _spread("pool", able, key[1])
            if any(host.lacks_secrets for host in chosen):  # Checks with secrets need candidates too.
                holders = _spread("pool", (host for host in able if not host.lacks_secrets), key[1])
                chosen += [host for host in holders if host not in chosen]
            self._pools[key] = chosen
        return self._pools[key]

    def may_probe(self, host: str, on: str, count: int) -> bool:
        """Returns True if the host with id `host` is a candidate for probing a check with the selector `on`."""
        return any(each.key == host for each in self.pool(on, count))

    def candidates(self, on: str, count: int) -> object:
        """Returns a fingerprint of the members that affect the choice of probing hosts, to detect when to choose
        again."""
        pool = [
            (host.id, _site(host), host.is_read_only, host.lacks_secrets) for host in self.pool(on, count)
        ]
        return pool, {host.id for host in self._away}

    def is_missing_views(self, target: Target, views: Mapping[str, HostView]) -> bool:
        """Returns True if choosing a check's probing hosts needs network information that a candidate hasn't sent
        yet."""
        if target.check.on.strip() or not target.host:
            return False  # the user has selected the hosts, or each host uses its own name server
        if not target.is_name and is_public(target.host):
            return False  # every host can reach a public address
        found = (views.get(host.key) for host in self.pool("", target.max_probers))
        return any(view is None or (target.is_name and target.host not in view.names) for view in found)

    def probers(self, target: Target, views: Mapping[str, HostView]) -> tuple[str, ...]:
        """Returns the ids of the hosts that probe a check."""
        check = target.check
        count = target.max_probers
        able = self.pool(check.on, count)
        if target.host and not check.on.strip():
            able = _able_to_reach(target, able, self._away, views)
        # This comes last, so that a host without a route to the target doesn't stand in for one without the secret.
        able = [host for host in able if may_use_secrets(check, host)]
        chosen = _spread(check.name, able, count)
        if target.endpoint.scheme == "ping" and all(host.is_read_only for host in chosen):
            # A read-only host pings only with a grant, so the check might have no result at all.
            unconfined = _spread(check.name, (host for host in able if not host.is_read_only), 1)
            chosen = [*unconfined, *chosen][:count]
        return tuple(host.key for host in chosen)


class Owners:
    """An index from IP addresses to the mesh's hosts, to find the hosts on which a check's target runs."""

    def __init__(self, roster: Roster, views: Mapping[str, HostView]) -> None:
        self._roster = roster
        self._resolving = [view for view in views.values() if view.names]
        announced: dict[str, set[str]] = {}
        held: dict[str, set[str]] = {}
        for key, host in roster.hosts.items():
            if not host.is_server:
                continue
            for address in host.addresses:
                announced.setdefault(address, set()).add(key)
            interfaces = views[key].interfaces if key in views else ()
            for text in interfaces:
                held.setdefault(text.partition("/")[0], set()).add(key)
        # With several agents on one machine, the agent that announces an address wins.
        self._by_address = held | announced

    def of(self, target: Target) -> tuple[str, ...]:
        """Returns the ids of the hosts that have one of the target's addresses."""
        if target.is_per_host:
            return tuple(
                sorted(host.key for host in self._roster.matching(target.check.on) if host.is_server)
            )
        addresses = {address for view in (None, *self._resolving) for address in target.addresses(view)}
        non_loopback = [address for address in addresses if not is_within(address, ())]
        on = target.check.on.strip()
        if addresses and not non_loopback and on:
            # A name for a loopback address identifies a host only if the selector matches exactly one host.
            matching = self._roster.matching(on)
            return (matching[0].key,) if len(matching) == 1 and matching[0].is_server else ()
        return tuple(sorted({key for address in non_loopback for key in self._by_address.get(address, ())}))


def _able_to_reach(
    target: Target, present: Sequence[Host], away: Sequence[Host], views: Mapping[str, HostView]
) -> list[Host]:
    """Returns the online hosts that should be able to reach a target, so that their failed probes are meaningful.

    If only offline (`away`) hosts could reach the target, the list is empty and the check's state becomes unknown."""
    addresses = {host.id: target.addresses(views.get(host.key)) for host in (*present, *away)}
    with_address = [host for host in present if addresses[host.id]]
    if not with_address:
        if any(addresses[host.id] for host in away):
            return []
        return list(present)  # the name resolves nowhere, which any host can report

    candidates = _still_resolving(target, with_address, views) or with_address
    return _with_route(candidates, away, addresses, views)


def _with_route(
    candidates: Sequence[Host],
    away: Sequence[Host],
    addresses: Mapping[int, Sequence[str]],
    views: Mapping[str, HostView],
) -> list[Host]:
    """Returns the candidate hosts that should have a network route to a check's target.

    `addresses` maps each host's id to the target's IP addresses as that host resolves them. `away` has the offline
    hosts, and `views` has each host's network interfaces.
    """
    compared = (*candidates, *away)
    networks = {host.id: views[host.key].interfaces if host.key in views else () for host in compared}

    def may_probe(host: Host, address: str) -> bool:
        if is_public(address) or is_within(address, networks[host.id]):
            return True
        # A private address is left to the hosts in its subnet. If there are none, it is assumed to be routed.
        others = (other for other in compared if address in addresses[other.id])
        return not any(is_within(address, networks[other.id]) for other in others)

    return [host for host in candidates if any(may_probe(host, each) for each in addresses[host.id])]


def _still_resolving(target: Target, hosts: list[Host], views: Mapping[str, HostView]) -> list[Host]:
    """Returns `hosts` without those on which the target's private hostname has stopped resolving.

    A host that can no longer resolve a public name is kept, because the cause may be its uplink."""
    if not target.is_name:
        return hosts
    kept = []
    for host in hosts:
        view = views[host.key]
        if target.host not in view.lost or any(map(is_public, target.addresses(view))):
            kept.append(host)
    return kept
