"""Who can read another host's private data: real agents, each with a folder of its own."""

import asyncio
import json
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.fleet.machines import IMPATIENT, Machine, Site, address, members, open_site, wait_for_members
from tests.waiting import wait_until
from tui.client.dial.any_host import attach_any
from tui.keys.known_hosts import KnownHosts

pytestmark = pytest.mark.fleet

SPEC = """
[[daemon]]
name = "shop"
command = ["sh", "-c", "while sleep 1; do echo PRIVATE$(echo LINE); done"]
all = true
"""


class Mesh(NamedTuple):
    site: Site
    web: Machine
    rented: Machine
    spare: Machine

    @property
    def operator(self) -> tuple[str, ...]:
        return ("--operator-key", str(self.site.desk.key))


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    """Three hosts that run a daemon. The last test kills `web`."""
    with open_site(tmp_path_factory.mktemp("site")) as site:
        hosts = site.deploy("web", "rented", "spare", flags=IMPATIENT)
        spec = site.folder / "spec.toml"
        spec.write_text(SPEC)
        site.desk.ok("apply", str(spec), "--yes")
        for host in hosts:
            host.own.wait("daemon.started", daemon="shop")
        yield Mesh(site, *hosts)


@pytest.mark.main_path
def test_log_of_another_host_needs_an_operator_of_the_mesh(mesh: Mesh) -> None:
    wait_until(lambda: "PRIVATELINE" in mesh.site.desk.ok("logs", "web/shop", "--via", "rented"), "the line")
    done = mesh.rented.qd("logs", "web/shop")
    assert done.returncode == 4 and "needs role operate" in done.stderr and not done.stdout
    assert "PRIVATELINE" in mesh.rented.ok("logs", "rented/shop")
    assert "PRIVATELINE" in mesh.rented.ok("logs", "web/shop", *mesh.operator)


@pytest.mark.parametrize("line", ["top HOST", "du HOST:HOME", "config HOST", "reach ADDR HOST"])
@pytest.mark.parametrize("login", ["client key", "own key"])
def test_root_reads_only_its_own_host(mesh: Mesh, line: str, login: str) -> None:
    line = line.replace("HOME", str(mesh.web.files.config)).replace("ADDR", address(mesh.web.own))
    via = ("--via", address(mesh.rented.own)) if login == "own key" else ()
    done = mesh.rented.qd(*line.replace("HOST", "web").split(), *via)
    assert done.returncode == 4 and "needs role operate" in done.stdout + done.stderr, done
    mesh.rented.ok(*line.replace("HOST", "rented").split(), *via)
    mesh.site.desk.ok(*line.replace("HOST", "web").split(), "--via", "rented")


def test_description_of_another_hosts_service_has_commands_only_for_an_operator(mesh: Mesh) -> None:
    assert json.loads(mesh.rented.ok("service", "web/shop", "--json"))["commands"] is None
    assert json.loads(mesh.rented.ok("service", "rented/shop", "--json"))["commands"] == []
    assert json.loads(mesh.site.desk.ok("service", "web/shop", "--json", "--via", "rented"))["commands"] == []


def test_lists_of_root_name_the_hosts_that_they_lack(mesh: Mesh) -> None:
    done = mesh.rented.qd("top", "--json")
    assert {row["node"] for row in json.loads(done.stdout)} == {"rented"}
    assert "spare, web refused" in done.stderr
    assert {row["node"] for row in mesh.rented.qd_json("daemons")} == {"web", "rented", "spare"}

    def logs_with_hits(*flags: str) -> set[str]:
        hits = mesh.rented.qd_json("search", "PRIVATELINE", *flags)
        return {hit["node"] for hit in hits if hit["where"] == "log"}

    wait_until(lambda: logs_with_hits(*mesh.operator) == {"web", "rented", "spare"}, "all have logged")
    assert logs_with_hits() == {"rented"}


def test_root_sees_no_command_line_or_output_of_another_host(mesh: Mesh) -> None:
    words = ("--", "sh", "-c", "echo PRIVATE$(echo OUTPUT); false PRIVATECOMMAND")
    (result,) = json.loads(mesh.site.desk.qd("run", "--json", "web", *words).stdout)
    log = f"web/run:{result['op_id']}"
    assert "PRIVATEOUTPUT" in mesh.site.desk.ok("logs", log, "--via", "rented")
    assert mesh.rented.qd("logs", log).returncode == 4
    for command in (("audit",), ("changes",), ("search", "PRIVATECOMM")):
        wait_until(
            lambda command=command: "PRIVATECOMMAND" in mesh.rented.ok(*command, "--json", *mesh.operator),
            f"the command line in {command}",
        )
        assert "PRIVATECOMMAND" not in mesh.rented.ok(*command, "--json")


def test_qd_connects_to_a_host_without_secrets_last(tmp_path: Path) -> None:
    with open_site(tmp_path) as site:
        rented = site.enrol("rented", secrets=False)
        web = site.enrol("web")
        web.start_node("web", peers=[])
        rented.start_node("rented", peers=[web.own])
        wait_for_members(web.own, rented.own)
        for host in (web, rented):
            site.remember(host.own)
        site.desk.ok("nodes", "--via", "rented")  # makes it the host that responded last
        hosts = KnownHosts(site.desk.files).of("alpha")
        assert [host.name for host in hosts] == ["rented", "web"]

        async def connected_host() -> str:
            async with await attach_any(site.desk.files, hosts, None) as client:
                return client.name

        # On a busy machine, the second host may overtake the first.
        wait_until(lambda: asyncio.run(connected_host()) == "web", "a connection to web")


def test_last_lines_of_a_dead_host_need_an_operator_too(mesh: Mesh) -> None:
    for host in (mesh.rented, mesh.spare):
        wait_until(lambda host=host: any(host.files.state.rglob("log,shop")), "copies of the logs")
    mesh.web.own.signal(signal.SIGKILL)
    wait_until(lambda: "web" not in members(mesh.rented.own), "web is dead")
    assert "PRIVATELINE" in mesh.site.desk.ok("logs", "web/shop", "--via", "rented")
    done = mesh.rented.qd("logs", "web/shop")
    assert done.returncode == 4 and not done.stdout
    assert {hit["node"] for hit in mesh.rented.qd_json("search", "PRIVATELINE")} == {"rented"}
    assert mesh.rented.qd_json("node", "web")["last_seen"]["processes"] is None
    assert len(mesh.site.desk.qd_json("node", "web", "--via", "rented")["last_seen"]["processes"]) > 1
