"""Tests of hosts that get their network after the agent has started, have only IPv6, and change their address."""

import json
import signal
import subprocess
from pathlib import Path

import pytest

from discovery.member import addr_text
from tests.fleet.harness import Agent
from tests.fleet.namespaces import Host, lan
from tests.fleet.test_meshes_across_hosts import first_host, mesh_is_live
from tests.needs import need
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def set_addresses(host: Host, *addresses: str) -> None:
    """Replaces all addresses of the host."""
    tool = ("ip", "-n", host.namespace, "addr")
    subprocess.run([*tool, "flush", "dev", "eth0", "scope", "global"], check=True, timeout=60)
    for address in addresses:
        subprocess.run([*tool, "add", f"{address}/64", "dev", "eth0", "nodad"], check=True, timeout=60)


def bind_everywhere(agent: Agent, *more: str) -> Agent:
    """Binds the agent to all addresses, IPv4 and IPv6."""
    agent.argv[agent.argv.index("--bind") + 1] = "::"
    agent.argv += more
    return agent


def use_hosts_file(host: Host, agent: Agent, file: Path) -> None:
    """Makes the agent read `file` as its /etc/hosts."""
    wrapper = ["unshare", "-m", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(file)]
    agent.argv[len(host.inside) : len(host.inside)] = wrapper


def test_hosts_with_ipv6_alone_meet_and_follow_each_others_addresses(tmp_path: Path) -> None:
    with lan(tmp_path) as net:
        one, two = net.host(), net.host()
        set_addresses(one)
        set_addresses(two, "fd00:77::2")
        a = bind_everywhere(one.agent("a")).start()
        a.wait("node.ready")
        refused = one.qd("invite", "--via", "a")
        assert refused.returncode == 1 and "only a loopback address" in refused.stderr

        set_addresses(one, "fd00:77::1")
        a.wait("node.moved")
        invited = one.qd("invite", "--via", "a", "--json")
        assert json.loads(invited.stdout)["addrs"] == ["[fd00:77::1]:7420"]
        b = bind_everywhere(two.agent("b"), "--join", "[fd00:77::1]:7420").start()
        b.wait("node.joined", node="a")

        set_addresses(one, "fd00:77::111")
        assert json.loads(one.qd("invite", "--via", "a", "--json").stdout)["addrs"] == ["[fd00:77::111]:7420"]

        def seen_at() -> str:
            rows = json.loads(two.qd("nodes", "--via", "b", "--json").stdout)
            return next((row["addr"] for row in rows if row["name"] == "a"), "")

        wait_until(lambda: seen_at() == "[fd00:77::111]:7420", "b sees where a is now")
        assert not b.of("node.changed", node="a", to="dead")


@pytest.mark.parametrize(
    ("late", "other", "bits"),
    [("10.88.0.1", "10.88.0.2", 24), pytest.param("fd00:88::1", "fd00:88::2", 64, marks=pytest.mark.soak)],
)
def test_agent_bound_to_an_address_that_comes_later_runs_its_daemons_and_joins_then(
    tmp_path: Path, late: str, other: str, bits: int
) -> None:
    def change(host: Host, verb: str, address: str) -> None:
        words = ["ip", "-n", host.namespace, "addr", verb, f"{address}/{bits}", "dev", "eth0"]
        subprocess.run([*words, *["nodad"] * (":" in address)], check=True, timeout=60)

    spec = tmp_path / "fleet.toml"
    spec.write_text('[[daemon]]\nname = "web"\ncommand = ["sleep", "600"]\non = "node=a"\n')
    with lan(tmp_path) as net:
        one, two = net.host(), net.host()
        change(one, "add", late)
        change(two, "add", other)
        a = one.agent("a", "--join", addr_text((other, two.port)))
        a.argv[a.argv.index("--bind") + 1] = late
        a.start().wait("node.ready")
        applied = one.qd("apply", str(spec), "--yes", "--via", "a")
        assert applied.returncode == 0, applied.stderr
        a.wait("daemon.started", daemon="web")
        assert not a.of("address.awaited")
        a.signal(signal.SIGTERM)
        a.wait_exit()

        change(one, "del", late)
        b = bind_everywhere(two.agent("b")).start()
        assert late in a.start().wait("address.awaited")["reason"]
        a.wait("daemon.started", daemon="web")
        change(one, "add", late)
        a.wait("address.arrived")
        b.wait("node.joined", node="a")
        assert one.qd("nodes", "--via", "a").returncode == 0 and not a.of("node.defect")


def test_agent_bound_to_an_interface_waits_for_it_follows_it_and_uses_no_other(tmp_path: Path) -> None:
    def ip(host: Host, words: str) -> None:
        subprocess.run(["ip", "-n", host.namespace, *words.split()], check=True, timeout=60)

    def sockets(*options: str) -> set[str]:
        listed = subprocess.run(
            [*one.inside, "ss", "-nH", *options], capture_output=True, text=True, timeout=60
        )
        return {line.split()[4] for line in listed.stdout.splitlines()}

    need("nft")
    with lan(tmp_path) as net:
        vpn = net.segment()
        one, two = net.host(), net.host(net.segments[0], vpn)
        count = "table ip t { chain out { type filter hook output priority 0; oifname eth0 counter; }; }"
        subprocess.run([*one.inside, "nft", count], check=True, timeout=60)
        b = two.agent("b").start()
        a = one.agent("a", "--join", two.seed, "--join", two.seed_on(vpn))
        a.argv[a.argv.index("--bind") + 1] = "vpn0"
        a.argv.remove("--no-mdns")
        assert "vpn0" in a.start().wait("address.awaited")["reason"]
        assert sockets("-tul") == {"127.0.0.1:7420"}
        assert "its bind address, vpn0" in one.qd("doctor", "--via", "a").stdout

        vpn.plug(one.namespace, 1, "vpn0")
        b.wait("node.joined", node="a")
        assert sockets("-tul", "sport = 7420") == {"127.0.0.1:7420", "10.77.1.1:7420"}

        ip(one, "link del vpn0")
        vpn.plug(one.namespace, 111, "vpn0")
        a.wait("node.moved", reason="now reachable at 10.77.1.111:7420, no longer at 10.77.1.1:7420")
        wait_until(lambda: two.qd("cordon", "a", "--yes", "--via", "b").returncode == 0, "b reaches a again")
        assert sockets("-tul", "sport = 7420") == {"127.0.0.1:7420", "10.77.1.111:7420"}
        wait_until(lambda: sockets("-tul", "sport = 5353"), "mDNS runs")
        wait_until(
            lambda: all("%vpn0" in each for each in sockets("-tul", "sport = 5353")), "mDNS is on vpn0"
        )
        sent = subprocess.run(
            [*one.inside, "nft", "list ruleset"], capture_output=True, text=True, timeout=60
        )
        assert "counter packets 0 " in sent.stdout and not a.of("node.defect")


def test_agent_bound_to_a_name_that_comes_later_runs_its_daemons_and_binds_it_then(tmp_path: Path) -> None:
    spec, hosts = tmp_path / "fleet.toml", tmp_path / "hosts"
    spec.write_text('[[daemon]]\nname = "web"\ncommand = ["sleep", "600"]\n')
    hosts.touch()
    with lan(tmp_path) as net:
        one = net.host()
        a = one.agent("a")
        a.argv[a.argv.index("--bind") + 1] = "late.invalid"
        use_hosts_file(one, a, hosts)
        assert "late.invalid" in a.start().wait("address.awaited")["reason"]
        assert one.qd("apply", str(spec), "--yes", "--via", "a").returncode == 0
        a.wait("daemon.started", daemon="web")
        hosts.write_text("127.0.0.9 late.invalid\n")
        a.wait("node.ready", addr=f"127.0.0.9:{one.port}")
        a.wait("daemons.adopted", reason="web")
        assert not a.of("node.defect")


def test_gateway_follows_a_backbone_name_to_its_new_address(tmp_path: Path) -> None:
    hosts = tmp_path / "hosts"
    with lan(tmp_path) as net:
        old = first_host(net)
        new, shop = net.host(), net.host()
        hosts.write_text(f"{old.address} lab.invalid\n")
        before = old.agent("before", kind="gateway").start()
        follower = shop.agent("shop", "--backbone", f"lab.invalid:{old.port}", kind="gateway", mesh="beta")
        use_hosts_file(shop, follower, hosts)
        follower.start().wait("node.ready")
        wait_until(lambda: mesh_is_live(shop, follower, "alpha", 1), "the sites have met")

        # The new gateway knows no other node, so only the name can bring the sites together again.
        before.stop()
        after = new.agent("after", kind="gateway").start()
        after.wait("node.ready")
        hosts.write_text(f"{new.address} lab.invalid\n")
        wait_until(lambda: mesh_is_live(new, after, "beta", 1), "the sites meet at the new address")


def test_console_finds_hosts_by_mdns_and_announces_nothing(tmp_path: Path) -> None:
    def answers_sent(host: Host) -> int:
        listed = subprocess.run(
            [*host.inside, "nft", "list ruleset"], capture_output=True, text=True, timeout=60
        )
        return int(listed.stdout.partition("counter packets ")[2].split()[0])

    need("nft")
    with lan(tmp_path) as net:
        server, laptop = net.host(), net.host()
        is_answer = "udp sport 5353 @th,80,1 1"  # the first bit of a DNS message's flags
        count = (
            f"table inet t {{ chain out {{ type filter hook output priority 0; {is_answer} counter; }}; }}"
        )
        agents = laptop.agent("mine", kind="console"), server.agent("web")
        for host, agent in zip((laptop, server), agents, strict=True):
            subprocess.run([*host.inside, "nft", count], check=True, timeout=60)
            agent.argv.remove("--no-mdns")
            host.fleet.env.pop("QD_NO_MDNS", None)
            agent.start().wait("node.ready")
        agents[0].wait("node.joined", node="web")
        assert answers_sent(server) > 0 and answers_sent(laptop) == 0
