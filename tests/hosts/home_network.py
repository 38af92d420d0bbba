"""The network of a home lab, made of namespaces around a `HostNetwork`, which plays the home.

home   10.98.0.0/24, behind a NAT router with the address 192.0.2.2
café   172.20.0.0/24, behind a NAT router with the address 192.0.2.130
rack   198.51.100.0/24, for rented servers; its switch is in the namespace that plays the internet
VPN    100.64.0.0/24, a switch that stands in for the tunnels of WireGuard or Tailscale
"""

from tests.hosts.downloads import debian_template, run
from tests.hosts.nspawn_hosts import ADD_SWITCH, HostNetwork, NspawnHost

ROUTER = """
table ip router {
    chain nat { type nat hook postrouting priority 100; oifname wan masquerade; }
    chain in { type filter hook input priority 0; iifname wan ct state new drop; }
    chain through { type filter hook forward priority 0; iifname wan ct state new drop; }
}
"""


def ip(site: HostNetwork, *lines: str) -> None:
    for line in lines:
        run(*site.inside("ip", *line.split()))


class Site(HostNetwork):
    """Another place for hosts of the home's network: a namespace with a switch, and PREFIX.1 as its router."""

    def __init__(self, home: HostNetwork, letter: str, prefix: str) -> None:
        self.folder, self.cgroup, self.name = home.folder, home.cgroup, home.name + letter
        self.prefix = prefix
        run("ip", "netns", "add", self.name)
        ip(
            self,
            "link set lo up",
            ADD_SWITCH,
            f"addr add {prefix}.1/24 dev br0",
            "link set br0 up",
        )

    def take(self, host: NspawnHost) -> None:
        """Switches a host off, and boots it here with an address of this site."""
        host.unplug()
        host.network, host.addr = self, f"{self.prefix}.1{host.number}"
        settings = f"[Match]\nName=host0\n[Network]\nAddress={host.addr}/24\nGateway={self.prefix}.1\n"
        host.write("etc/systemd/network/10.network", settings)
        host.begin()


class HomeNetwork:
    """Home, café, rack and VPN. Use as a context manager."""

    def __init__(self, home: HostNetwork) -> None:
        self.home = home
        self.rack = Site(home, "r", "198.51.100")
        self.cafe = Site(home, "c", "172.20.0")
        self.vpn = Site(home, "v", "100.64.0")

    def __enter__(self) -> HomeNetwork:
        ip(self.rack, "route add blackhole default")  # private addresses get no answer in the internet
        for site in (self.rack, self.home, self.cafe):
            run(*site.inside("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"))
        for site, first in ((self.home, 1), (self.cafe, 129)):
            line, provider = f"line{first}", f"192.0.2.{first}"
            ip(site, f"link add wan type veth peer name {line} netns {self.rack.name}")
            ip(self.rack, f"addr add {provider}/26 dev {line}", f"link set {line} up")
            ip(
                site,
                f"addr add 192.0.2.{first + 1}/26 dev wan",
                "link set wan up",
                f"route add default via {provider}",
            )
            run(*site.inside("nft", ROUTER))
        return self

    def rent(self, name: str) -> NspawnHost:
        """Begins to boot a server in the rack. The home's next `up` makes its name known to all hosts."""
        host = NspawnHost(self.home, len(self.home.machines) + 1, debian_template(), name)
        self.home.machines.append(host)
        self.rack.take(host)
        return host

    def join_vpn(self, host: NspawnHost) -> str:
        """Gives a running host the interface `vpn0`, and returns its address there."""
        port, address = f"port{host.number}", f"{self.vpn.prefix}.1{host.number}"
        ip(
            self.vpn,
            f"link add {port} type veth peer name vpn0 netns {host.init_pid}",
            f"link set {port} master br0 up",
        )
        host.output(f"ip addr add {address}/24 dev vpn0 && ip link set vpn0 up")
        return address

    def __exit__(self, *_: object) -> None:
        for site in (self.rack, self.cafe, self.vpn):
            run("ip", "netns", "del", site.name)
