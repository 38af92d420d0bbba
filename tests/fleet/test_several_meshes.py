"""Tests of an operator's machine with two meshes that run in separate homes, and have no rights in each other.

lab has `lab-1` and `db`; shop has `shop-1` and another `db`. `tests/hosts/test_second_mesh.py` has deployed hosts.
"""

import json
import shutil
import signal
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from agent.mesh.admission.bootstrap import create_mesh
from agent.system.home import Home, make_identity
from tests.fleet.harness import BIN, Agent, Fleet, closed_port
from tests.fleet.terminal import Terminal
from tests.waiting import wait_until
from tui.keys.known_hosts import KnownHost, KnownHosts

pytestmark = pytest.mark.fleet

PATIENT = ("--suspicion-ms", "120000")
SECRET = "drawer-code-4711"


@dataclass
class Sites:
    config: Path
    agents: dict[str, list[Agent]]

    def configure(self, laptop, *meshes, **changes):
        for mesh in meshes:
            for agent in self.agents[mesh]:
                entry = agent.fleet.entry(agent)
                fields = {"mesh": mesh, "name": entry.name, "id": entry.id, "addr": entry.host_port}
                KnownHosts(Home.open(laptop.home)).add(KnownHost(**fields | changes))


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sites")
    made = Home.open(folder / "made")
    for mesh, other in (("lab", "shop"), ("shop", "lab")):
        create_mesh(made, mesh)
        shutil.copytree(made.config, folder / mesh / "config", ignore=shutil.ignore_patterns(other))
    with Fleet(folder / "lab") as lab, Fleet(folder / "shop") as shop:
        (lab_1,) = lab.boot("lab-1", mesh="lab", kind="gateway", flags=PATIENT)
        (shop_1,) = shop.boot(
            "shop-1", mesh="shop", kind="gateway", flags=(*PATIENT, "--backbone", lab.addr(lab_1))
        )
        agents = {"lab": [lab_1], "shop": [shop_1]}
        for mesh, fleet in (("lab", lab), ("shop", shop)):
            agents[mesh].append(fleet.agent("db", *PATIENT, mesh=mesh).start())
            fleet.converged(agents[mesh])
        wait_until(
            lambda: lab.meshes(lab_1).get("shop", {}).get("listed") is False, "lab has the counts of shop"
        )
        yield Sites(made.config, agents)


@pytest.fixture
def bare_laptop(sites, tmp_path):
    shutil.copytree(sites.config, tmp_path / "laptop/config")
    with Fleet(tmp_path / "laptop", QD_NO_MDNS="1", QD_BIND="127.0.0.1") as laptop:
        yield laptop


@pytest.fixture
def laptop(sites, bare_laptop):
    sites.configure(bare_laptop, "lab", "shop")
    return bare_laptop


def terminal(laptop, *argv):
    return Terminal([str(BIN / "qd"), *argv], {**laptop.env, "QD_HOME": str(laptop.home)})


def add_dark_site(laptop, name="barn-1"):
    """Adds the mesh barn, which sorts first, with one host that is off."""
    host = KnownHost(mesh="barn", name=name, id="b" * 16, addr=("127.0.0.1", closed_port()))
    KnownHosts(Home.open(laptop.home)).add(host)


def mesh_problems(laptop, *argv):
    return [
        row["mesh"]
        for row in laptop.qd_json("status", *argv)["trouble"]
        if row["subject"].startswith("mesh ")
    ]


def test_mesh_wide_change_asks_a_person_and_refuses_a_script(laptop):
    assert "`qd contacts add NAME URL --mesh shop`" in laptop.qd("status", "--mesh", "shop").stdout
    assert "`qd contacts add NAME URL --mesh shop`" in laptop.qd("doctor").stdout
    add = ("contacts", "add", "--no-test", "--no-builtin")
    url = f"json://127.0.0.1:{closed_port()}/"
    for argv in ((*add, "scripted", url), ("run", "all", "--", "true"), ("silence", "all", "--for", "1h")):
        done = laptop.qd(*argv)
        assert done.returncode == 2 and "you have lab, shop; name one with --mesh" in done.stderr
    assert laptop.qd(*add, "scripted", url, QD_MESH="lab").returncode == 0
    with terminal(laptop, *add, "typed", url) as screen:
        screen.shows("which mesh (lab, shop)")
        screen.keys("shop", "Enter")
        screen.shows("stored in mesh shop", "LEFT 0")
    with terminal(laptop, "contacts") as screen:
        screen.shows("MESH", "scripted", "typed")
    assert [row["name"] for row in laptop.qd_json("contacts")] == ["scripted"]
    assert [row["name"] for row in laptop.qd_json("contacts", QD_MESH="shop")] == ["typed"]
    for name, mesh in (("scripted", "lab"), ("typed", "shop")):
        assert laptop.qd("contacts", "remove", name, "--mesh", mesh).returncode == 0


@pytest.mark.parametrize("command", ["contacts", "secrets", "specs", "operators", "audit"])
def test_piped_list_of_one_mesh_names_the_other(laptop, command):
    done = laptop.qd(command)
    assert "only mesh lab; for shop add --mesh" in done.stderr
    assert "MESH" not in done.stdout


def test_reading_filter_covers_all_meshes_and_a_changing_one_the_first(laptop):
    rows = laptop.qd_json("reach", f"127.0.0.1:{closed_port()}", "kind:gateway")
    assert {row["node"] for row in rows} == {"lab-1", "shop-1"}
    done = laptop.qd("run", "--json", "kind:gateway", "--", "true")
    assert [row["node"] for row in json.loads(done.stdout)] == ["lab-1"]
    assert "shop-1 of mesh shop" in done.stderr


def test_name_selects_its_mesh_and_an_equal_one_the_first(laptop):
    assert laptop.qd_json("silence", "shop-1", "--for", "1s")[0]["mesh"] == "shop"
    assert "use --mesh shop" in laptop.qd("uncordon", "shop-1", "--mesh", "lab").stderr
    done = laptop.qd("uncordon", "db", "--json")
    assert json.loads(done.stdout)[0]["mesh"] == "lab"
    assert "for shop add --mesh" in done.stderr
    assert laptop.qd_json("uncordon", "db", "--mesh", "shop")[0]["mesh"] == "shop"


def test_console_names_the_mesh_of_a_host_with_an_equal_name(laptop):
    with terminal(laptop, "console", "fleet @shop name=db") as console:
        console.shows("Hosts 1 of 4 ")
        console.keys("X")
        console.shows("Kill 1 host in shop")
        console.keys("Escape")
        console.shows_not("Kill 1 host")
        console.keys("l")
        console.shows("db@shop")
        assert not (laptop.home / "state/lab").exists() and not (laptop.home / "state/shop").exists(), (
            "it has no node"
        )


def test_equal_checks_are_told_apart_in_status_and_suggestions(laptop):
    spec = laptop.home / "site.toml"
    spec.write_text(f'[[check]]\nname = "site"\nurl = "tcp://127.0.0.1:{closed_port()}"\nevery = "2s"\n')
    for mesh in ("lab", "shop"):
        assert laptop.qd("apply", str(spec), "--mesh", mesh).returncode == 0
    wait_until(lambda: [row["state"] for row in laptop.qd_json("checks")] == ["down"] * 2, "both are down")
    lines = [line for line in laptop.qd("status").stdout.splitlines() if "site" in line]
    assert all(any(f"(mesh {mesh})" in line for line in lines) for mesh in ("lab", "shop")), lines
    gatus = laptop.home / "gatus.yaml"
    gatus.write_text(
        'endpoints: [{name: till, url: "tcp://127.0.0.1:9", conditions: ["[CONNECTED] == true"]}]'
    )
    assert "qd apply --mesh shop --show" in laptop.qd("import", str(gatus), "--mesh", "shop").stdout
    with terminal(laptop, "nodes") as screen:
        screen.shows("MESH", "shop-1")


def test_ids_of_jobs_and_changes_find_their_mesh(laptop):
    assert laptop.qd("run", "--rolling", "--settle", "0", "shop-1", "--", "true").returncode == 0
    job = laptop.qd_json("jobs")[0]
    assert laptop.qd_json("jobs", "show", job["id"])["mesh"] == "shop"
    spec = laptop.home / "shop.toml"
    spec.write_text("daemon = []\n")
    [applied] = laptop.qd_json("apply", str(spec), "--mesh", "shop", "--confirm", "10m")
    assert laptop.qd_json("specs", "show", applied["op_id"])["mesh"] == "shop"
    assert {row["result"] for row in laptop.qd_json("confirm")} == {"done"}


def test_dark_site_is_a_problem_until_it_is_forgotten(laptop):
    add_dark_site(laptop)
    assert laptop.qd("status").returncode == 1
    assert mesh_problems(laptop) == mesh_problems(laptop, "--mesh", "barn") == ["barn"]
    assert mesh_problems(laptop, "--mesh", "lab") == []
    assert "barn-1" in laptop.qd("nodes").stdout
    assert laptop.qd("meshes", "forget", "typo").returncode == 2
    with terminal(laptop) as console:
        console.shows("mesh barn is unreachable", "? barn-1", "shop-1")
        results = laptop.qd_json("meshes", "forget", "barn")
        assert {row["mesh"]: row["result"] for row in results} == {"lab": "done", "shop": "done"}
        console.shows_not("barn-1")
    assert mesh_problems(laptop) == []


def test_forget_names_unreached_meshes_and_a_mesh_that_answers_is_watched_again(laptop):
    add_dark_site(laptop)
    done = laptop.qd("meshes", "forget", "shop")
    assert done.returncode == 3 and "mesh barn" in done.stderr
    assert "shop-1" in laptop.qd("nodes").stdout
    assert KnownHosts(Home.open(laptop.home)).forgotten_meshes() == []


@pytest.mark.parametrize("command", ["cordon db", "cordon kind:compute", "apply --show"])
def test_outage_of_the_first_mesh_moves_no_change_to_another(laptop, command):
    add_dark_site(laptop, "db")
    done = laptop.qd(*command.split())
    assert done.returncode == 3 and "--mesh" in done.stderr
    assert not any(row["cordoned"] for row in laptop.qd_json("nodes"))


def test_key_of_one_mesh_works_there_and_the_other_is_named(laptop, tmp_path):
    key = tmp_path / "clerk"
    make_identity(key, "clerk")
    assert (
        laptop.qd("operators", "grant", f"{key}.pub", "--role", "operate", "--mesh", "shop").returncode == 0
    )
    as_clerk = ("--operator-key", str(key))
    assert "mesh lab refuses your key" in laptop.qd("status", *as_clerk).stdout
    assert laptop.qd_json("uncordon", "db", *as_clerk)[0]["mesh"] == "shop"
    assert laptop.qd("uncordon", "lab-1", *as_clerk).returncode == 4


def test_revoking_a_key_names_the_meshes_that_still_accept_it(laptop, tmp_path):
    key = tmp_path / "leaver"
    make_identity(key, "leaver")
    for mesh in ("lab", "shop"):
        assert (
            laptop.qd("operators", "grant", f"{key}.pub", "--role", "operate", "--mesh", mesh).returncode == 0
        )
    assert (
        "still has the role operate in mesh shop"
        in laptop.qd("operators", "revoke", "leaver", "--mesh", "lab").stderr
    )
    done = laptop.qd("operators", "revoke", "leaver", "--mesh", "shop")
    assert done.returncode == 0 and "still has" not in done.stderr


def test_mesh_out_of_direct_reach_is_reached_through_the_other(sites, laptop):
    for argv in ((), ("--mesh", "shop")):
        sites.configure(laptop, "shop", addr=("127.0.0.1", closed_port()))
        done = laptop.qd("run", *argv, "shop-1", "--", "echo", "relayed")
        assert "relayed" in done.stdout, done.stderr


def test_directory_leads_to_a_mesh_that_this_machine_is_not_configured_for(sites, bare_laptop):
    shutil.rmtree(bare_laptop.home / "config/meshes")
    sites.configure(bare_laptop, "lab")
    with terminal(bare_laptop) as console:
        console.shows("lab-1", "shop-1")
    assert bare_laptop.qd_json("uncordon", "shop-1")[0]["result"] == "done"
    assert {row["mesh"] for row in bare_laptop.qd_json("nodes")} == {"lab"}


def test_incident_file_has_the_logs_of_the_second_mesh_without_its_secrets(laptop):
    with terminal(laptop, "secrets", "set", "code", "--mesh", "shop") as screen:
        screen.shows("value")
        screen.keys(SECRET, "Enter")
        screen.shows("LEFT 0")
    program = "import os, time; print('opens with', os.environ['X'], flush=True); time.sleep(600)"
    spec = laptop.home / "shop.toml"
    command = json.dumps([sys.executable, "-c", program])
    spec.write_text(
        f'[[daemon]]\nname = "till"\non = "node=shop-1"\ncommand = {command}\nsecrets = {{ X = "code" }}\n'
    )
    assert laptop.qd("apply", str(spec), "--mesh", "shop").returncode == 0
    wait_until(
        lambda: "opens with •••" in laptop.qd("logs", "shop-1/till").stdout,
        "the daemon has logged its secret",
    )
    file = str(laptop.home / "today.incident")
    assert laptop.qd("incident", "--since", "1h", "-o", file).returncode == 0
    texts = [record["text"] for record in laptop.qd_json("incident", "open", file)["records"]]
    assert any("opens with" in text for text in texts)
    assert not any(SECRET in text for text in texts)


def test_console_outlives_its_first_mesh_and_shows_it_again(sites, laptop):
    with terminal(laptop) as console:
        console.shows("lab-1", "shop-1")
        try:
            for agent in sites.agents["lab"]:
                agent.signal(signal.SIGSTOP)
            screen = console.shows("mesh lab is unreachable", "? lab-1")
            assert "? shop-1" not in screen
            assert mesh_problems(laptop) == ["lab"]
        finally:
            for agent in sites.agents["lab"]:
                agent.signal(signal.SIGCONT)
        console.shows_not("? lab-1")


def test_logs_name_a_frozen_agent_that_is_not_yet_declared_dead(sites, laptop):
    _, db = sites.agents["shop"]
    logs = ("logs", "db/unit:web", "--via", "shop-1")
    laptop.qd(*logs)  # opens the link between the agents
    db.signal(signal.SIGSTOP)
    try:
        done = laptop.qd(*logs)
    finally:
        db.signal(signal.SIGCONT)
    assert done.returncode == 3 and "db: stopped responding" in done.stderr


@pytest.mark.parametrize(
    "redirection", ["2>&1 | tee /dev/null", ">/dev/null 2>&1", "</dev/tty 2>&1 | tail -n 1"]
)
def test_command_at_a_terminal_asks_although_its_output_is_piped(laptop, tmp_path, redirection):
    script = f"{BIN}/qd run lab-1 -- touch {tmp_path}/ran {redirection}"
    with Terminal(["sh", "-c", script], {**laptop.env, "QD_HOME": str(laptop.home)}) as screen:
        screen.shows("lab-1", "continue?")
        assert not (tmp_path / "ran").exists()
        screen.keys("y", "Enter")
        screen.shows("LEFT 0")
    assert (tmp_path / "ran").exists()
