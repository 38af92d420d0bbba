"""Every list and action works on a second mesh: from the CLI, from the CLI beside an open console, and from the console.

The hosts are deployed once, and each test continues with the state that the one before left, so run the whole file.
"""

import json
import re
from collections.abc import Iterator, Sequence

import pytest

from tests.hosts.home_network import HomeNetwork, ip
from tests.hosts.nspawn_hosts import HostNetwork
from tests.hosts.operator_machine import Operator
from tests.hosts.second_mesh_drivers import AuditTail, Cli, Console, open_console, play
from tests.hosts.second_mesh_table import ACTIONS, NGINX, READS, SUBSET, Action, Read
from tests.hosts.two_sites import WAIT_S, TwoSites
from tests.nats_server import NatsServer
from tests.needs import needs
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200), needs("tmux", "nft")]

NOT_AUTHORIZED = 4
ROWS = {row.name: row for row in (*ACTIONS, *READS)}
# Actions come first: they leave the jobs, orders and files that the lists show.
CLI_ROWS = [row for row in (*ACTIONS, *READS) if row.command]
CONSOLE_ROWS = [read for read in READS if read.locator] + [action for action in ACTIONS if action.key]
CLI_SUBSET = [row for row in CLI_ROWS if row.name in SUBSET]
CONSOLE_SUBSET = [row for row in CONSOLE_ROWS if row.name in SUBSET]


def each(rows: Sequence[Read | Action]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("row", rows, ids=lambda row: row.name)


@pytest.fixture(scope="module")
def sites(network: HostNetwork, operator: Operator) -> Iterator[TwoSites]:
    with HomeNetwork(network) as places:
        made = TwoSites(places, operator)
        made.deploy()
        made.wait_until_connected("pool")
        yield made


@pytest.fixture(scope="class")
def console(sites: TwoSites) -> Iterator[Console]:
    with open_console(sites) as opened:
        yield opened


@each(CLI_ROWS)
def test_cli(sites: TwoSites, row: Read | Action) -> None:
    play(Cli(sites), row)


@pytest.mark.usefixtures("console")
class TestOpenConsole:
    @each(CLI_ROWS)
    def test_cli(self, sites: TwoSites, row: Read | Action) -> None:
        play(Cli(sites), row)

    @each(CONSOLE_ROWS)
    def test_console(self, console: Console, row: Read | Action) -> None:
        play(console, row)

    def test_equal_names_are_told_apart_in_the_cli(self, sites: TwoSites) -> None:
        gates = {row["mesh"]: row["id"] for row in sites.operator.ask("nodes") if row["name"] == "gate"}
        assert set(gates) == {"lab", "shop"}
        for selector, host in (("gate", "lab-1"), ("gate --mesh shop", "shop-1"), (gates["shop"], "shop-1")):
            output = sites.operator.output(f"qd run {selector} -- hostname")
            assert re.findall(r"\w+-1", output) == [host]

    def test_equal_names_are_told_apart_in_the_console(self, sites: TwoSites, console: Console) -> None:
        sites.shop.gateway.write("srv/books/receipts", "x")
        play(console, Read("du", None, "receipts", "du node=gate folder=/srv/books @shop"))
        for verb in ("cordon", "uncordon"):
            play(console, Action(verb, None, key=f"op_{verb}", locator="fleet name=gate @shop", row="shop-1"))


def test_own_meshes_and_consoles_cause_no_warning(sites: TwoSites) -> None:
    assert "logins refused" not in sites.operator.qd("status").stdout


def test_site_behind_nat_has_never_expired(sites: TwoSites) -> None:
    """Since the deploy, only the agents' own traffic has kept the router's mappings alive."""
    for witness in (sites.lab, sites.shop):
        assert witness.rows("events", kind="mesh.seen")
        expiries = witness.rows("events", kind="mesh.expired")
        assert [event for event in expiries if event["at_ms"] >= sites.connected_at_ms] == []


def assert_refused(cli: Cli, *lines: str) -> None:
    audit = AuditTail(cli.sites.shop)
    for line in lines:
        done = cli.run(line)
        assert done.returncode == NOT_AUTHORIZED, f"{line}\n{done.stdout}{done.stderr}"
    assert {entry["result"] for entry in audit.entries()} <= {"refused"}


class TestLimitedKeys:
    @each(CLI_SUBSET)
    def test_observer_in_the_cli(self, sites: TwoSites, row: Read | Action) -> None:
        cli = Cli(sites, "observer")
        if isinstance(row, Read) and row.role == "observe":
            play(cli, row)
        else:
            assert_refused(cli, str(row.command))

    def test_observer_in_the_console_is_told_the_missing_role(self, sites: TwoSites) -> None:
        with open_console(sites, "observer") as console:
            play(console, ROWS["checks"])
            console.visit("logs from:shop-2/till")
            console.shows(r"\boperate\b")
            assert "till is open" not in console.terminal.screen
            console.select(NGINX, "shop-2")
            console.terminal.keys("r")
            console.shows(r"restart.*\boperate\b")

    def test_key_of_the_first_mesh_is_refused_visibly_in_the_second(self, sites: TwoSites) -> None:
        cli = Cli(sites, "lab-admin")
        nodes = {row["name"]: row for row in json.loads(cli.run("qd nodes --all --json").stdout)}
        assert nodes["lab-2"]["state"] is not None
        assert nodes["shop-2"]["state"] is None
        checks = cli.run("qd checks")
        assert "storefront" not in checks.stdout
        assert "shop" in checks.stderr
        assert_refused(cli, "qd restart shop-2/nginx", "qd logs shop-2/till")
        with open_console(sites, "lab-admin") as console:
            console.shows(r"\? shop-2")
            console.visit("checks")
            console.shows(r"shop.* refuse")

    def test_key_of_the_second_mesh_works_there(self, sites: TwoSites) -> None:
        cli = Cli(sites, "shop-admin")
        assert_refused(cli, "qd restart lab-2/nginx")
        with open_console(sites, "shop-admin") as console:
            console.shows(r"\? lab-2")
            for driver in (cli, console):
                play(driver, ROWS["logs"])
                play(driver, ROWS["restart"])


class Subset:
    """The rows that a subclass repeats after its fixture has changed the network."""

    @each(CLI_SUBSET)
    def test_cli(self, sites: TwoSites, row: Read | Action) -> None:
        play(Cli(sites), row)

    @each(CONSOLE_SUBSET)
    def test_console(self, console: Console, row: Read | Action) -> None:
        play(console, row)


@pytest.fixture(scope="class")
def over_nats(sites: TwoSites, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    rack = sites.places.rack
    with NatsServer(tmp_path_factory.mktemp("nats"), inside=rack.inside(), host=f"{rack.prefix}.1") as server:
        settings = sites.operator.write(".config/quarterdeck/config.toml", f'backbone = ["{server.url}"]\n')
        try:
            sites.set_backbone(server.url)
            yield
        finally:
            settings.unlink()
            sites.set_backbone(None)


@pytest.mark.usefixtures("over_nats")
class TestOverNats(Subset):
    pass


@pytest.fixture(scope="class")
def in_a_cafe(sites: TwoSites) -> None:
    """Moves the operator's machine to where it reaches only lab-2, so that the route to `shop` is the longest: through
    lab-2, the gateway of `lab`, and the link that the gateway of `shop` holds from behind NAT."""
    laptop = sites.operator.machine
    sites.places.cafe.take(laptop)
    laptop.wait()
    laptop.output(f"ip route add unreachable {sites.lab.gateway.addr}")
    play(Cli(sites), ROWS["nodes"])


@pytest.mark.usefixtures("in_a_cafe")
class TestThroughRelay(Subset):
    pass


class TestPowerCut:
    def test_dark_site_is_a_problem_in_the_open_console(self, sites: TwoSites, console: Console) -> None:
        sites.operator.write("lab.toml", '[[alert]]\nname = "mesh down"\nfor = "5s"\n')
        sites.operator.output("qd apply lab.toml --mesh lab")
        play(console, ROWS["nodes"])
        assert self.notifications(sites) == []
        # Without the cable first, the kernel would close the hosts' connections, which a power cut doesn't.
        ip(sites.places.home, "link set wan down")
        sites.target.unplug()
        sites.shop.gateway.unplug()
        console.shows(r"✕ .*mesh shop .*(down|unreachable)")
        console.shows(r"\? shop-2")

    def test_status_fails_unless_it_is_limited_to_the_other_mesh(self, sites: TwoSites) -> None:
        done = sites.operator.qd("status", "--json")
        assert done.returncode == 1
        assert json.loads(done.stdout)["well"] is False
        assert "shop" in done.stdout
        sites.operator.output("qd status --mesh lab")

    def test_other_mesh_notifies_once(self, sites: TwoSites) -> None:
        (message,) = wait_until(lambda: self.notifications(sites), "lab notifies", 2 * WAIT_S)
        assert "shop" in message["title"]
        assert "qd meshes forget" in message["message"]

    def test_forget_needs_operate_and_ends_the_problem(self, sites: TwoSites, console: Console) -> None:
        assert (
            sites.operator.shell("qd meshes forget shop --operator-key observer").returncode == NOT_AUTHORIZED
        )
        sites.operator.output("qd meshes forget shop")
        assert sites.lab.rows("audit", op="forget_mesh", result="done")
        wait_until(lambda: not sites.lab.rows("alerts", state="firing"), "the alert is resolved", WAIT_S)
        sites.operator.output("qd status")
        console.terminal.until(
            lambda screen: not re.search(r"(?m)^. ✕ .*shop", screen), "has no problem", WAIT_S
        )

    @staticmethod
    def notifications(sites: TwoSites) -> list[dict[str, str]]:
        return [
            message for message in sites.receivers.on_phone("lab") if message["title"].startswith("mesh down")
        ]
