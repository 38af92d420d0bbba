"""Tests of `qd deploy` without a host: the packages and the name that a host gets, and the arguments in its systemd
unit."""

import asyncio
import fcntl
import importlib.metadata
import json
import os
import shutil
import socket
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from packaging.requirements import Requirement

from agent.context.node_folder import REFUSED_COPY
from agent.protocol.lists.chains import ListedChain
from agent.protocol.lists.nodes import ListedNode
from agent.system.home import Home
from agent.system.install.systemd_unit import UnitPaths, unit_text
from discovery.errors import LocalError
from tests.hosts.local_host import LocalHost
from tests.needs import OLD_PYTHON, needs, small_disk
from tests.tui.deploy.fake_host import archive, packed
from tui.cli.commands.setup.undeploy import _report_not_installed
from tui.deploy.bundle import packages
from tui.deploy.bundle.packages import bundle_for, collect_packages, this_machine
from tui.deploy.bundle.platform import Platform
from tui.deploy.bundle.python_archive import HostPython
from tui.deploy.hosts.connected_host import ConnectedHost
from tui.deploy.hosts.inspected_host import InspectedHost
from tui.deploy.hosts.service_choice import Request
from tui.deploy.installer import host_facts
from tui.deploy.installer.agent_service import Loop, run_command
from tui.deploy.installer.host_config import setting, with_setting, with_ssh_port
from tui.deploy.installer.installation import this_host
from tui.deploy.installer.version_files import shebang
from tui.deploy.mesh.replica_handover import chains_lost, replicas_moved
from tui.deploy.plan.node_names import node_name
from tui.deploy.plan.node_settings import Settings, TagChange
from tui.deploy.plan.planned_host import PlannedHost
from tui.deploy.procedure import _prepare, _run
from tui.deploy.ssh.host_scripts import ssh_port
from tui.deploy.ssh.host_task import HostTask
from tui.deploy.ssh.ssh_login import destination

OLD = Platform((3, 11), "x86_64", ("glibc", 2, 31))
NEW = Platform((3, 13), "x86_64", ("glibc", 2, 41))


@pytest.mark.parametrize(
    ("tag", "runs"),
    [
        ("py3-none-any", [OLD, NEW]),
        ("cp39-abi3-manylinux_2_28_x86_64", [OLD, NEW]),
        ("cp311-cp311-manylinux_2_17_x86_64.manylinux2014_x86_64", [OLD]),
        ("cp313-cp313-manylinux_2_17_x86_64", [NEW]),
        ("cp311-abi3-manylinux_2_34_x86_64", [NEW]),
        ("cp313-cp313-manylinux_2_17_aarch64", []),
        ("cp313-cp313-musllinux_1_2_x86_64", []),
        ("cp311-cp311-linux_x86_64", [OLD]),
    ],
)
def test_package_runs_where_python_machine_and_libc_fit(tag: str, runs: list[Platform]) -> None:
    assert [machine for machine in (OLD, NEW) if machine.runs([tag], built_on=OLD)] == runs


def wheel(folder: Path, name: str, tag: str, *requires: str) -> None:
    project, version = name.split("-")
    head = f"Metadata-Version: 2.1\nName: {project}\nVersion: {version}\n"
    with zipfile.ZipFile(folder / f"{name}-{tag}.whl", "w") as file:
        file.writestr(f"{name}.dist-info/METADATA", head + "".join(f"Requires-Dist: {r}\n" for r in requires))
        file.writestr(f"{project}/__init__.py", f"tag = {tag!r}\n")


def test_wheels_of_a_folder_are_taken_first_newest_and_fitting(tmp_path: Path) -> None:
    wheel(tmp_path, "quarterdeck-0.9.0", "py3-none-any", "one", "three; python_version < '3.12'")
    wheel(tmp_path, "quarterdeck-0.9.0", "py3-none-any", "one[more]>=2", "three; python_version < '3.12'")
    wheel(tmp_path, "one-2.0", "cp313-cp313-manylinux_2_17_x86_64", "two; extra == 'more'")
    wheel(tmp_path, "one-2.0", "cp311-cp311-manylinux_2_17_x86_64")
    wheel(tmp_path, "one-1.0", "py3-none-any")
    with pytest.raises(LocalError, match=r"no wheel for Python 3\.13 on x86_64 of two"):
        collect_packages(NEW, tmp_path / "none", tmp_path)
    wheel(tmp_path, "two-1.0", "py3-none-any")
    found = collect_packages(NEW, tmp_path / "none", tmp_path)
    assert {name: package.version for name, package in found.items()} == {
        "quarterdeck": "0.9.0",
        "one": "2.0",
        "two": "1.0",
    }
    assert b"cp313" in dict(found["one"].contents())["one/__init__.py"]


def test_hosts_get_an_extra_only_if_it_is_installed_here() -> None:
    def package(name: str, *requires: str) -> packages.Package:
        return packages.Package(name, "1", tuple(map(Requirement, requires)), list)

    own = package("quarterdeck", "nats-py; extra == 'nats'", "pytest; extra == 'dev'")
    assert packages.installed_extras(NEW, [own, package("pytest")]) == set()
    assert packages.installed_extras(NEW, [own, package("nats-py")]) == {"nats"}


def test_names_are_hostnames_in_small_letters_and_a_second_equal_one_is_numbered() -> None:
    taken: set[str] = set()
    for hostname, name in (
        ("Web-1", "web-1"),
        ("web-1", "web-1-2"),
        ("WEB-1", "web-1-3"),
        ("db.example.org", "db.example.org"),
        ("-ü_1", "1"),
        ("…", "host"),
    ):
        assert node_name(hostname, taken) == name
        taken.add(name)


def test_only_what_ssh_reads_as_a_host_is_one() -> None:
    for text in ("web-1", "root@10.0.0.1", "ops1@fe80::1%eth0"):
        assert destination(text) == text
    for text in ("-oProxyCommand=x", "root@-x", "a b", "", "@web", "we\x1b[1mb"):
        with pytest.raises(LocalError, match="not a host"):
            destination(text)


def test_words_of_a_unit_are_what_systemd_makes_of_them() -> None:
    text = unit_text(
        ["--tag", "a=50% $HOME", "--tag", 'b="'], UnitPaths("/home/b n/q", "/home/b n/q/home", user=True)
    )
    assert 'ExecStart="/home/b n/q/current/bin/qd-agent" --tag "a=50%% $$HOME" --tag "b=\\""\n' in text
    assert 'Environment="QD_HOME=/home/b n/q/home"' in text
    quotes = unit_text([], UnitPaths("/home/o'b$n", "/home/o'b$n/home", user=True))
    assert 'ExecStart=/usr/bin/env "/home/o\'b$$n/current/bin/qd-agent"\n' in quotes
    assert "WantedBy=default.target" in text and "StateDirectory" not in text and "network-online" not in text


@pytest.mark.parametrize("folder", ["a 50%% $HOME `é` \\t", 'o\'brien "q" $$'])
def test_loop_runs_the_agent_as_the_unit_says_wherever_it_lies(tmp_path: Path, folder: str) -> None:
    code, printed = tmp_path / folder, tmp_path / "said"
    program = code / "current" / "bin" / "qd-agent"
    program.parent.mkdir(parents=True)
    program.write_text(f'#!/bin/sh\nprintf "%s\\n" "$0" "$QD_HOME" "$@" > {printed}\n')
    program.chmod(0o755)
    loop = Loop(code)
    loop.install(unit_text(["--tag", "a=50% $HOME"], UnitPaths(str(code), f"{code}/home", user=True)))
    loop.install(loop.installed())
    subprocess.run(["/bin/sh", str(loop.unit)], check=True, timeout=60)
    assert printed.read_text().splitlines() == [str(program), f"{code}/home", "--tag", "a=50% $HOME"]


@pytest.mark.parametrize("folder", ["plain", "with a space and $HOME"])
def test_program_starts_with_the_python_of_any_folder(tmp_path: Path, folder: str) -> None:
    interpreter, program = tmp_path / folder / "python3", tmp_path / "program"
    interpreter.parent.mkdir()
    interpreter.symlink_to(sys.executable)
    program.write_text(f"{shebang(interpreter)}\nimport sys\nprint(sys.argv[1:])\n")
    program.chmod(0o755)
    assert subprocess.check_output([program, "a b"], text=True) == "['a b']\n"


USE_LIBRARIES = """
import apprise, asyncssh, rich.console, tui.console.app
assert apprise.Apprise.instantiate("victorops://db@" + 20 * "a")
try:
    apprise.no_such_name
except AttributeError:
    rich.console.Console().print_exception()
"""
"""Uses the libraries of which files are left out."""
RUNS_SENT_BYTECODE = """
import asyncio, asyncssh, agent.node.node
from agent.exec.self_test import READER, Greeting
for function in (asyncssh.read_private_key, agent.node.node.Node.run):
    assert function.__annotate__ is None and function.__doc__ is None
assert asyncio.run(READER.run(Greeting("web"), 60)) == "web"
"""


def files_of(version: Path) -> dict[str, int]:
    """Returns the checksums that a version was installed with."""
    return dict(json.loads((version / host_facts.CHECKSUMS).read_text()))


@pytest.mark.slow
def test_package_is_installed_completely_or_not_at_all(tmp_path: Path) -> None:
    home = Home.open(tmp_path / "operator")
    parcel = bundle_for(this_machine(), home, None)
    assert parcel == bundle_for(this_machine(), home, None)
    here = LocalHost(tmp_path)
    own = parcel.own_archive.read_bytes()
    data = own + parcel.library_archive.read_bytes()
    more = {"version": parcel.version, "programs": {"qd": "tui.cli"}}
    assert "incomplete" in here.order("put", data[:100_000], **more)["failed"]
    folder = tmp_path / "code" / "versions" / parcel.version
    assert not [*folder.parent.iterdir()]
    assert here.order("put", data, **more) == {"done": None}
    (here.code / "current").symlink_to(folder)
    library = next(folder.rglob("_rust*.so"))
    assert here.order("stand")["done"]["libraries"] == parcel.libraries
    later = folder.with_name("9-b")
    without = more | {"version": later.name, "shared_libraries": parcel.libraries}
    assert here.order("put", own, **without) == {"done": None}
    assert library.samefile(later / library.relative_to(folder))
    assert files_of(later) == files_of(folder)
    shutil.rmtree(later)
    library.write_bytes(b"")
    assert "libraries have changed" in here.order("put", own, **without)["failed"]
    assert here.order("stand")["done"]["damaged"] == str(library.relative_to(folder))
    assert here.order("put", data, **more) == {"done": None}
    assert library.stat().st_size and not host_facts.damaged_file(folder)
    assert [*folder.parent.iterdir()] == [folder]
    if os.geteuid() == 0:
        for path in (here.code, *here.code.rglob("*")):
            assert path.is_symlink() or path.name == ".lock" or path.stat().st_mode & 0o055 >= 0o044, path
    printed = subprocess.run(
        [folder / "bin" / "python3", "-P", "-m", "tui.cli", "--version"],
        capture_output=True,
        text=True,
        cwd="/",
    )
    assert printed.stdout.startswith(f"quarterdeck {parcel.number} (build "), printed.stderr
    subprocess.run([folder / "bin" / "python3", "-c", USE_LIBRARIES], check=True, cwd="/", timeout=300)
    subprocess.run([folder / "bin" / "python3", "-c", RUNS_SENT_BYTECODE], check=True, cwd="/")
    assert not host_facts.damaged_file(folder), "Python has replaced bytecode"
    assert here.order("remove") == {"done": {"there": True}}
    assert not (tmp_path / "code").exists()


@needs(OLD_PYTHON)
def test_installer_runs_on_the_oldest_python_of_an_installed_agent(tmp_path: Path) -> None:
    assert LocalHost(tmp_path).order("put", archive(), version="1-a", programs={}) == {"done": None}
    here = LocalHost(tmp_path, OLD_PYTHON)
    assert here.order("stand")["done"]["there"]
    assert here.order("remove") == {"done": {"there": True}}


def test_upgrade_without_room_leaves_neither_its_part_nor_its_python(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "1m") as disk:
        here = LocalHost(disk)
        for folder in ("versions/1-a/bin", "python/old/bin", "python/new/bin"):
            (here.code / folder).mkdir(parents=True)
        (here.code / "versions/1-a/bin/python3").symlink_to(here.code / "python/old/bin/python3")
        (here.code / "python/old/bin/python3").touch()
        (here.code / "current").symlink_to("versions/1-a")
        (here.code / host_facts.RECORD).write_text(json.dumps({**RECORD, "row": {"id": "1"}}))
        data = packed({"large": "x" * (2 << 20)})
        assert "free up space" in here.order("put", data, version="2-b", programs={})["failed"]
        assert sorted(path.name for path in here.code.glob("[pv]*/*")) == ["1-a", "old"]


def test_host_of_another_processor_gets_the_versions_that_are_installed_here(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def install(name: str, version: str) -> None:
        (record := tmp_path / f"{name}-{version}.dist-info").mkdir()
        (record / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")

    def fetch(wanted: list[str], *_: object) -> None:
        asked.extend(wanted)
        for text in wanted:
            name, _equals, version = text.partition("==")
            install(name.replace("-", "_"), version)

    asked: list[str] = []
    monkeypatch.setattr(packages, "_fetch", fetch)
    other = Platform((3, 11), "riscv64", ("glibc", 2, 36))
    install("msgspec", "999.0")
    found = collect_packages(other, tmp_path, None)
    assert found["msgspec"].version == importlib.metadata.version("msgspec")
    assert len([*tmp_path.glob("msgspec-*")]) == 1 and "nats-py" in found
    asked.clear()
    assert collect_packages(other, tmp_path, None).keys() == found.keys() and not asked


def node(name: str, **more: str | bool) -> dict[str, object]:
    row = {"id": name[-1] * 16, "name": name, "state": "alive", "kind": "compute", "cordoned": False}
    return {**row, "maintenance": "active", **more}


def chain_row(name: str, *holders: str, desired: int | None = 3, kind: str = "artifact") -> ListedChain:
    return ListedChain.decode(
        {"name": name, "kind": kind, "mesh": "lab", "holders": [*holders], "desired": desired}
    )


def test_copies_held_only_by_leaving_hosts_are_lost_without_a_successor() -> None:
    rows = [node("web-1"), node("web-2"), node("mine-3", kind="console")]
    chains = [
        chain_row("fleet.toml", "web-1"),
        chain_row("both", "web-1", "mine-3"),
        chain_row("admin", "web-1", kind="chain"),
    ]
    assert chains_lost([ListedNode.decode(row) for row in rows], chains, {"1" * 16, "2" * 16}) == [
        "fleet.toml"
    ]
    assert chains_lost([ListedNode.decode(row) for row in rows], chains, {"1" * 16}) == [], "web-2 takes it"
    rows[1] = node("web-2", cordoned=True)
    assert chains_lost([ListedNode.decode(row) for row in rows], chains, {"1" * 16}) == ["fleet.toml"], (
        "web-2 takes nothing new"
    )


def test_host_may_go_once_as_many_have_its_copies_as_the_mesh_has_room_for() -> None:
    assert not replicas_moved("web-1", [chain_row("a", "web-1")], {"web-2"})
    assert replicas_moved("web-1", [chain_row("a", "web-1", "web-2")], {"web-2"}), "of three wanted"
    assert not replicas_moved("web-1", [chain_row("a", "web-1", "web-2")], {"web-2", "web-3"})
    assert replicas_moved("web-1", [chain_row("a", "web-1", "web-2", desired=None)], {"web-2", "web-3"})
    assert replicas_moved("web-1", [chain_row("b", "web-3")], {"web-2"}), "it holds none"


def test_undeploy_of_nothing_names_the_agent_of_another_user(capsys: pytest.CaptureFixture[str]) -> None:
    agent = {"user": "ops1", "mesh": "lab", "node": "web-4", "deployed": True}
    scope: Any = SimpleNamespace(mesh=None)
    host = inspected("root@db", {"user": "root", "root": True}, others=[agent])
    _report_not_installed(scope, host, {(None, None)})
    assert host.task.status and "web-4 of lab runs there as ops1" in host.task.row["reason"]
    assert "`qd undeploy ops1@db`" in host.task.row["reason"]
    for meant, others in (({("web-4", "lab")}, [agent]), (set(), [])):
        host = inspected("root@db", {"user": "root", "root": True}, others=others)
        _report_not_installed(scope, host, meant)
        assert (host.task.status, host.task.row["result"]) == (0, "unchanged")
    assert "Quarterdeck is not installed there" in capsys.readouterr().err


FACTS = {
    "user": "ops1",
    "folder": "/home/ops1",
    "os": "Debian 12",
    "machine": "x86_64",
    "libc": ["glibc", [2, 36]],
    "hostname": "web",
    "systemd": True,
    "manager": True,
    "linger": True,
    "root": False,
    "sudo": False,
    "sudo_asks": False,
    "sudo_needs_tty": False,
    "admin": False,
    "ssh_port": 22,
    "deployed": {"system": None, "user": None},
    "installed": {"system": False, "user": False},
    "home_of": "",
    "address": "10.0.0.5",
    "python": {"path": "/usr/bin/python3.15", "version": [3, 15], "number": "3.15.2"},
    "brought": None,
    "pythons": {"system": [], "user": []},
}
RECORD = {"mesh": "lab", "name": "web", "version": "1-a", "unit": ""}


def inspected(to: str, facts: dict[str, Any], **stand: Any) -> InspectedHost:
    """Returns a host without a login, on which nothing is installed but `stand`."""
    met: Any = (HostTask(to), None, {**FACTS, **facts}, Request())
    nothing: Any = {
        "record": None,
        "version": None,
        "foreign": False,
        "meshes": [],
        "others": [],
        "damaged": "",
        "libraries": "",
        "read_only": False,
        "drop_in": "",
        "drained": False,
    }
    return InspectedHost(ConnectedHost(*met), nothing | stand)


def planned(host: InspectedHost) -> PlannedHost:
    python, bundle = (
        HostPython("3.15.2", "/usr/bin/python3", False),
        packages.Bundle("1", "1-a", Path(__file__), "same", Path(os.devnull)),
    )
    return PlannedHost(host, Settings("lab", "web", "compute"), TagChange({}, ()), (), python, bundle)


@pytest.mark.parametrize(
    ("typed", "hostname", "name"),
    [
        ("db", "web", "web"),
        ("db", "localhost.localdomain", "db"),
        ("10.0.0.5", "localhost", "ip-10-0-0-5"),
        ("fd00::5", "(none)", "ip-fd00--5"),
    ],
)
def test_host_without_a_name_gets_the_typed_one(typed: str, hostname: str, name: str) -> None:
    assert node_name(inspected(typed, {"hostname": hostname}).hostname, set()) == name


@pytest.mark.parametrize(
    ("facts", "others", "beside"),
    [
        ({}, [], ""),
        ({"deployed": {"system": RECORD, "user": None}}, [], "node web of lab, which belongs to root"),
        (
            {"deployed": {"system": RECORD, "user": None}},
            [{"user": "root", "mesh": "lab", "node": "web", "deployed": True}],
            "node web of lab, which belongs to root",
        ),
        (
            {"root": True, "deployed": {"system": RECORD, "user": None}},
            [{"user": "ops2", "mesh": None, "node": None, "deployed": False}],
            "an agent, which belongs to ops2",
        ),
    ],
)
def test_plan_names_the_nodes_that_the_host_has_already(
    facts: dict[str, Any], others: list[dict[str, Any]], beside: str
) -> None:
    plan = planned(inspected("ops1@web", facts, others=others)).plan_text()
    assert (
        plan.partition("; gets Quarterdeck 1 (0 MB)")[0].partition(
            ". It will be an additional node alongside "
        )[2]
        == beside
    )


def test_host_that_is_up_to_date_fails_if_no_node_reaches_it() -> None:
    row = {"id": "1", "addr": "127.0.0.1:7420", "build": "a", "state": "alive"}
    host: Any = inspected(
        "web",
        {"firewall": "ufw"},
        version="1-a",
        row=row,
        trial=False,
        configured=True,
        bind=None,
        metrics=None,
    )
    plan = planned(host)
    host.installed["record"] = {"unit": unit_text(plan.settings.arguments(), host.place)}
    host.order = AsyncMock(return_value=[])
    membership: Any = AsyncMock(mesh="lab", failure=None)
    membership.wait_until_seen.return_value = False
    assert asyncio.run(host.task.guarded(_prepare(plan, AsyncMock(membership=membership)))) is None
    assert host.task.status and host.task.row["reason"].endswith(
        "can reach it; open port 7420, TCP and UDP; ufw is active there, so run as root: `ufw allow 7420`"
    )


@pytest.mark.parametrize(("state", "starts"), [("alive", False), ("dead", True)])
def test_refused_copy_is_started_only_if_no_other_runs_with_its_key(state: str, starts: bool) -> None:
    host: Any = inspected("clone", {}, version="1-a", record={"row": {"id": "1"}}, blank=False, copy=True)
    host.order = AsyncMock(return_value={"id": "1", "addr": "127.0.0.1:7420", "build": "a"})
    membership: Any = AsyncMock(mesh="lab")
    membership.row.return_value = ListedNode.decode({"name": "web", "addr": "127.0.0.2:7420", "state": state})
    asyncio.run(host.task.guarded(_run(planned(host), AsyncMock(membership=membership))))
    assert host.order.called is starts
    assert starts or "is a copy of web, which runs at 127.0.0.2:7420" in host.task.row["reason"]


def test_host_tells_that_its_agent_was_refused_as_a_copy(tmp_path: Path) -> None:
    here = LocalHost(tmp_path)
    assert not here.order("stand")["done"]["copy"]
    (folder := here.code / "home/state/lab/web").mkdir(parents=True)
    (folder / REFUSED_COPY).write_text("127.0.0.2:7420\n")
    assert here.order("stand")["done"]["copy"]


def test_typed_tags_add_to_those_of_a_node() -> None:
    change = TagChange(add={"zone": "b", "rack": "3"}, remove=["old"])
    assert change.applied({"zone": "a", "role": "db", "old": "1"}) == {"zone": "b", "role": "db", "rack": "3"}


@pytest.mark.parametrize(
    ("connection", "port"),
    [
        ("10.0.0.9 51034 10.0.0.1 2222", 2222),
        ("::1 5 ::1 22", 22),
        ("UNKNOWN 65535 UNKNOWN 65535", None),
        ("", None),
    ],
)
def test_port_of_the_hosts_sshd_is_that_of_the_login(connection: str, port: int | None) -> None:
    assert ssh_port(connection.split()) == port


def test_ssh_port_of_a_login_is_written_unless_the_host_has_its_own() -> None:
    ours = with_ssh_port('name = "a"\n', 2222)
    assert tomllib.loads(ours) == {"ssh_port": 2222, "name": "a"}
    assert with_ssh_port(ours, 2223) == ours.replace("2222", "2223") and with_ssh_port(ours, None) == ours
    assert with_ssh_port(ours, 22) == 'name = "a"\n'
    for own in ("ssh_port = 24\n", ' "ssh_port"=24\n'):
        assert with_ssh_port(own, 2222) == own and with_ssh_port(ours + own, 2222) == f'name = "a"\n{own}'


def test_config_that_is_not_utf_8_is_named_with_its_line(tmp_path: Path) -> None:
    here = LocalHost(tmp_path)
    config = here.code / "home" / "config" / "config.toml"
    config.parent.mkdir(parents=True)
    config.write_bytes(b"port = 7420\n# caf\xe9\n")
    assert here.order("stand", ssh_port=22)["failed"].startswith(
        f"{config}: line 2: a byte that is not UTF-8"
    )
    config.write_text("port = 7420\n", encoding="utf-8-sig")
    assert here.order("stand", ssh_port=22)["done"]["configured"]


@pytest.mark.slow
def test_lost_record_is_made_again_from_the_unit_unless_somebody_else_wrote_that(tmp_path: Path) -> None:
    here = LocalHost(tmp_path)
    units = {"units": str(tmp_path)}
    arguments = Settings("lab", "db", "gateway", {"zone": "50% $A"}).arguments()
    (tmp_path / "quarterdeck.service").write_text(
        unit_text(arguments, UnitPaths(str(here.code), "/home", True))
    )

    def recovered() -> list[object]:
        found = here.order("stand", **units)["done"]
        return [
            found["foreign"],
            *((found["record"] or {}).get(key) for key in ("mesh", "name", "kind", "tags")),
        ]

    ours = [False, "lab", "db", "gateway", {"zone": "50% $A"}]
    assert recovered() == ours, "the code was deleted"
    (here.code / "current").mkdir(parents=True)
    assert recovered() == [True, None, None, None, None], "set up by hand"
    (here.code / "current").rmdir()
    (here.code / "current").symlink_to("versions/1-a")
    for text in ("", '{"mesh": "lab"}'):
        (here.code / host_facts.RECORD).write_text(text)
        assert recovered() == ours


@pytest.mark.slow
def test_home_with_the_agent_of_another_host_is_left_alone(tmp_path: Path) -> None:
    here, own = LocalHost(tmp_path), this_host()
    lock = here.code / "home/state/lab/first/lock"
    lock.parent.mkdir(parents=True)
    (here.code / host_facts.OWNER).write_text(json.dumps({**own, "hostname": "another"}))
    for order in ("stand", "put", "remove"):
        assert here.order(order)["failed"].startswith("this home folder belongs to another, whose agent")
    for same in ({**own, "machine_id": "reinstalled"}, own):
        (here.code / host_facts.OWNER).write_text(json.dumps(same))
        assert "done" in here.order("stand")
    (here.code / host_facts.OWNER).unlink()
    ours, theirs = socket.socketpair()
    with ours, theirs:
        with lock.open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            assert "done" in here.order("stand"), "the node runs here"
            socket.send_fds(ours, [b"."], [file.fileno()])  # stays locked while no process has it open
        assert "another host, where node first runs" in here.order("remove")["failed"]
    assert here.order("remove") == {"done": {"there": True}}


def test_output_of_a_program_on_the_host_shows_its_odd_bytes() -> None:
    assert run_command(["printf", "caf\\351"]).stdout == "caf\\xe9"


@pytest.mark.parametrize("before", ["", "bind = '::'  # mine\n", '# bind = "eth0"\n[[command]]\n'])
def test_setting_of_a_deploy_is_written_once_and_read_back(before: str) -> None:
    assert with_setting(before, "bind", None) == before
    config = with_setting(before, "bind", "100.64.0.0/10")
    assert tomllib.loads(config)["bind"] == setting(config, "bind") == "100.64.0.0/10"
    assert setting(config + "metrics = 9420\n", "metrics") == "9420"
    assert tomllib.loads(with_setting("metrics = 9420\n" + before, "metrics", "")) == tomllib.loads(before)


@pytest.mark.slow
def test_port_of_an_earlier_login_stays_while_it_is_open(tmp_path: Path) -> None:
    here = LocalHost(tmp_path)
    config = here.code / "home" / "config" / "config.toml"
    config.parent.mkdir(parents=True)
    with socket.socket() as sshd:
        sshd.bind(("127.0.0.1", 0))
        sshd.listen()
        config.write_text(f"ssh_port = {sshd.getsockname()[1]}  # from qd deploy\n")
        assert here.order("stand", ssh_port=2222)["done"]["configured"]
    assert not here.order("stand", ssh_port=2222)["done"]["configured"]


@pytest.mark.parametrize(("known", "found"), [("True", ""), ("False", "ca.pem"), ("", "")])
def test_python_that_finds_no_certificates_is_told_those_of_the_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, known: str, found: str
) -> None:
    python, file = tmp_path / "python3", tmp_path / "ca.pem"
    python.write_text(f"#!/bin/sh\necho {known}\n")
    python.chmod(0o755)
    monkeypatch.setattr(host_facts, "CERTIFICATES", (str(tmp_path / "none"), str(file)))
    assert host_facts.fallback_ca_file(python) == ""
    file.touch()
    assert Path(host_facts.fallback_ca_file(python)).name == found
