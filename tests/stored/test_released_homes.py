"""Tests that the home of each released version opens completely in this version, and that everything it offered still
exists.

`record_release.py` recorded both.
"""

import json
import shutil
import subprocess
import sys
import tarfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from agent.mesh.admission.access_file import AccessFile
from agent.protocol.lists import LISTS
from agent.system.home import Home, read_identity
from discovery.identity import id_text
from docs.json_keys import ANSWERS, keys_of
from tests.fleet.harness import Agent, Fleet
from tests.needs import wrong_clock
from tests.stored.record_release import (
    CHECK_PAGES,
    CHECK_PAGES_0_6,
    INCIDENT,
    INVITED_HOST,
    OTHER_MESH,
    PING_TOKEN,
    REMOVED_CHECK,
    REPLACED_SECRET,
    REPORT_SCHEDULE,
    SECRET,
    SPEC,
    spec_of,
)
from tests.stored.releases import COMMITS, is_since, releases_since
from tests.stored.surface import (
    HOST_QUESTIONS_0_4,
    LATER_QUESTIONS,
    QUESTIONS,
    QUESTIONS_0_3,
    QUESTIONS_0_4,
    answer,
    missing_paths,
    shape,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.main_path

HERE = Path(__file__).parent
RELEASED: dict[str, dict[str, Any]] = {
    version: json.loads((HERE / version / "surface.json").read_text()) for version in COMMITS
}
REMOVED_METHODS = {"dead_failures", "invite", "own_lock_out", "prove_mesh_key", "reads_spec", "vouch"}
"""Undocumented methods that the latest release doesn't call."""
*OLDER, NEWEST = COMMITS
ALL_BUT_NEWEST_ARE_SLOW = pytest.mark.parametrize(
    "opened",
    [*(pytest.param(version, marks=pytest.mark.slow) for version in OLDER), NEWEST],
    indirect=True,
    scope="module",
)


class OpenedHome(NamedTuple):
    """The stored home of a version, with its node running on today's code."""

    version: str
    fleet: Fleet
    node: Agent
    row: dict[str, Any]
    """The node's row at its start. It was uncordoned after that."""

    def daemons(self) -> dict[str, str]:
        return {row["name"]: row["state"] for row in self.fleet.node(self.node)["daemons"]}


def unpack_home(version: str, folder: Path) -> Path:
    with tarfile.open(HERE / version / "home.tar.xz") as archive:
        archive.extractall(folder)
    return folder / "home"


@pytest.fixture(scope="module", params=COMMITS)
def opened(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[OpenedHome]:
    with Fleet(unpack_home(request.param, tmp_path_factory.mktemp("stored"))) as fleet:
        node = fleet.agent("n1", mesh="lab").start()
        node.wait("node.ready")
        found = OpenedHome(request.param, fleet, node, fleet.rows(node)["n1"])
        assert fleet.qd("uncordon", "n1").returncode == 0
        wait_until(lambda: found.daemons().get("web") == "running", "the daemon of the stored spec runs")
        fleet.qd("restart", "n1/tired")  # ends the stored pause of its crash loop
        wait_until(lambda: fleet.node(node)["recent_failures"], "the one that can't live is tried again")
        yield found


def test_node_of_the_released_build_is_the_same_with_its_cordon_and_its_daemons(
    opened: OpenedHome,
) -> None:
    _, fleet, node, row = opened
    key = read_identity(fleet.home / "state/lab/n1/identity_ed25519", "node key")

    assert opened.daemons().keys() == {"web", "tired"}
    assert (row["id"], row["cordoned"], row["tags"]) == (id_text(key.id), True, {"zone": "a"})
    assert not [event for event in node.events if "damaged" in event["kind"]]


def test_chains_of_the_released_build_say_the_same(opened: OpenedHome, tmp_path: Path) -> None:
    fleet = opened.fleet
    assert fleet.qd_json("apply", "--show")["text"] == spec_of(opened.version)
    applied = fleet.qd_json("specs")
    assert applied[0]["in_force"] and applied[-1]["changes"] == "added former"
    assert 'name = "former"' in fleet.qd_json("specs", "show", applied[-1]["id"])["text"]
    assert [json.loads(line)["text"] for line in fleet.qd("tail", "diary", "--json").stdout.splitlines()] == [
        "rain",
        "sun",
        "rain again",
    ]
    roster = {row["comment"] or row["fingerprint"]: row["role"] for row in fleet.qd_json("operators")}
    assert roster["ops1@host1"] == "admin" and roster["ops2"] == "operate" and len(roster) == 3
    old = fleet.home / "audit"
    fleet.qd("audit", "--export", str(tmp_path / "audit"))
    # Since 0.4.0 a job and its run on a host have the same id.
    now = {(row["op_id"], row["op"]): row for row in json.loads((tmp_path / "audit/audit.json").read_text())}
    rows = json.loads((old / "audit.json").read_text())
    [key_of_ops1] = {row["fingerprint"] for row in rows} - {None}
    jobs = {row["op_id"] for row in rows if row["op"] == "job"}
    for row in rows:
        reported = {key: now[row["op_id"], row["op"]][key] for key in row}
        is_run_of_job = row["op"] == "run" and row["op_id"] in jobs
        if is_run_of_job or row["op"] == "reach":  # these are not signed
            assert reported == row
        else:  # 0.1.0 recorded no fingerprint for a put
            assert reported == row | {"fingerprint": key_of_ops1} and row["verified"]
    for file in old.glob("*.json*"):
        assert file.name == "audit.json" or (tmp_path / "audit" / file.name).read_bytes() == file.read_bytes()


def test_artifact_of_the_released_build_has_its_bytes(opened: OpenedHome, tmp_path: Path) -> None:
    fleet = opened.fleet
    assert fleet.qd("get", "motd", "-o", str(tmp_path / "motd")).returncode == 0
    assert (tmp_path / "motd").read_bytes() == b"be kind\n" * 400


@pytest.fixture(scope="module")
def answers(opened: OpenedHome, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Returns the keys of each answer that the stored home's node gives today."""
    folder = tmp_path_factory.mktemp("answers")
    (folder / "motd").write_text("be kind")
    (folder / "spec.toml").write_text(SPEC)
    spec_id = opened.fleet.qd_json("specs")[0]["id"]
    questions = (
        QUESTIONS
        | (QUESTIONS_0_4 if is_since(opened.version, "0.4.0") else {})  # before `apply` removes the checks
        | LATER_QUESTIONS
        | {
            "service": ("service", "n1/web"),
            "put": ("put", str(folder / "motd"), "--name", "other"),
            "get": ("get", "motd", "-o", str(folder / "got")),
            "invite": ("invite",),
            "apply": ("apply", str(folder / "spec.toml")),
            "reach": ("reach", opened.fleet.qd_json("nodes")[0]["addr"]),
            "incident": ("incident", "--since", "1h", "-o", str(folder / "friday.incident")),
            "incident open": ("incident", "open", str(folder / "friday.incident")),
            "specs show": ("specs", "show", spec_id),
            "specs diff": ("specs", "diff", spec_id),
            "append": ("append", "diary", str(folder / "motd")),
            "history": ("history", "n1"),
            "history of a service": ("history", "n1/web"),
            "services": ("services",),
            "top": ("top",),
            "status": ("status",),
            "reboot --dry-run": ("reboot", "n1", "--dry-run"),
            "images update --dry-run": ("images", "update", "n1", "--dry-run"),
            "init": ("init", "--mesh", "other"),
            "run": ("run", "--json", "--rolling", "--settle", "0", "n1", "--", "true"),
            "copy": (
                "copy",
                str(folder / "motd"),
                f"n1:{tmp_path_factory.mktemp('copied')}/",
                "--confirm",
                "5m",
            ),
            "confirm": ("confirm", "--dry-run"),
            "config": ("config",),
            "forget --stolen": ("operators", "revoke", "ops2", "--stolen", "--dry-run"),
        }
        | QUESTIONS_0_3
    )

    def asked(name: str) -> Any:
        return shape(answer(opened.fleet.qd(*questions[name], "--json").stdout))

    if is_since(opened.version, "0.4.0"):  # a row has results and hosts only once its check is judged
        wait_until(
            lambda: any(row["hosts"] for row in opened.fleet.qd_json("checks")), "a check belongs to a host"
        )
        # The stored silence expires after a day. This one gives `qd status` a note at any later date.
        assert opened.fleet.qd("silence", "fleet state:dead", "--for", "1h", "--yes").returncode == 0
    if is_since(opened.version, "0.5.0"):
        wait_until(lambda: asked("status")["unwatched"][0], "a monitoring gap, such as the failing contact")
    found = {name: asked(name) for name in questions}
    # The daemon that always crashes is held back only between two starts, so wait for that.
    found["node"] = wait_until(lambda: (page := asked("node"))["held_back"][0] and page, "a daemon rests")
    # A row has causes only while the node is degraded.
    for name in ("nodes", "nodes --all", "view") if is_since(opened.version, "0.4.0") else ():
        found[name] = wait_until(lambda name=name: (rows := asked(name))[0]["causes"][0] and rows, "a cause")
    if is_since(opened.version, "0.4.0"):
        found["node"]["node"] = wait_until(
            lambda: (row := asked("node")["node"])["causes"][0] and row, "a cause"
        )
    for alert in ('\n[[alert]]\nname = "there"\nwhen = "fleet"\n', ""):
        (folder / "spec.toml").write_text(SPEC + alert)
        assert opened.fleet.qd("apply", str(folder / "spec.toml"), "--json").returncode == 0
        if alert:
            wait_until(lambda: opened.fleet.qd("alerts", "--json").stdout.strip() != "[]", "an alert")
            found["alerts"] = shape(answer(opened.fleet.qd("alerts", "--json").stdout))
    validation = opened.fleet.qd("apply", "--check", str(folder / "spec.toml"), "--json")
    found["apply --check"] = shape(answer(validation.stdout))
    found["admit"] = shape(waiting_nodes(opened, folder / "waiting"))
    return found


def waiting_nodes(opened: OpenedHome, home: Path) -> Any:
    """Returns the rows of `qd admit` after a node that has only a copy of the mesh's folder has called."""
    shutil.copytree(opened.fleet.home / "config/meshes", home / "config/meshes")
    with Fleet(home) as other:
        other.agent("n2", "--join", opened.fleet.addr(opened.node), mesh="lab").start()
        return wait_until(lambda: opened.fleet.qd_json("admit"), "a node waits")


@ALL_BUT_NEWEST_ARE_SLOW
def test_answers_have_every_key_of_the_released_build(opened: OpenedHome, answers: dict[str, Any]) -> None:
    released = RELEASED[opened.version]["answers"]
    assert (
        missing_paths({name: released[name] for name in released.keys() - HOST_QUESTIONS_0_4}, answers) == []
    )


@pytest.mark.parametrize("name", HOST_QUESTIONS_0_4)
def test_list_about_the_machine_declares_every_key_of_0_4_0(name: str) -> None:
    assert key_paths(RELEASED["0.4.0"]["answers"][name]) <= keys_of(name).keys()


@ALL_BUT_NEWEST_ARE_SLOW
def test_manual_tells_every_key_of_real_answers_and_no_other(answers: dict[str, Any]) -> None:
    wrong = {}
    # The keys of a list follow from its declaration, so those that have no rows here are left out.
    for name in ANSWERS.keys() - (LISTS.keys() - answers.keys()):
        reported, given = keys_of(name).keys(), key_paths(answers[name])
        held = {(path, key) for path in given for key in reported if f"{path}.".startswith(f"{key}.")}
        if wrongs := (given - {path for path, _ in held}) | (reported - {key for _, key in held}):
            wrong[name] = sorted(wrongs)
    assert wrong == {}, "docs/json_keys.py says otherwise"


def key_paths(shaped: Any) -> set[str]:
    """Returns the keys of a document or of its rows. An object inside is replaced by its own keys, as `object.key`."""
    found = set()
    for key, inner in (shaped[0] if isinstance(shaped, list) else shaped).items():
        found |= (
            {f"{key}.{more}" for more in key_paths(inner)} if isinstance(inner, dict) and inner else {key}
        )
    return found


@pytest.fixture(scope="module")
def offered() -> Any:
    """Returns the commands, settings, spec keys, SDK and methods of today's code."""
    done = subprocess.run([sys.executable, HERE / "surface.py"], capture_output=True, text=True, check=True)
    return json.loads(done.stdout)


@pytest.mark.parametrize("version", COMMITS)
def test_commands_settings_spec_sdk_and_methods_of_a_released_build_are_still_there(
    version: str, offered: Any
) -> None:
    released = {
        key: each for key, each in RELEASED[version].items() if key not in ("answers", "headers", "columns")
    }
    # test_permissions.py compares the kinds of the methods.
    released["methods"] = dict.fromkeys(released["methods"].keys() - REMOVED_METHODS)
    assert missing_paths(released, offered) == []
    assert missing_paths(released, {**offered, "ops": {}})


def test_alerts_and_absent_hosts_of_0_2_0_are_known(opened: OpenedHome) -> None:
    if opened.version == "0.1.0":
        pytest.skip("0.1.0 had none of them")
    fleet = opened.fleet
    away = {row["name"]: row["state"] for row in fleet.qd_json("nodes", "--all")}
    assert away["away"] == "dead" and "forgotten" not in away
    # Others have ended, and are listed for a day only. The stored silence lasts a day, too.
    wait_until(
        lambda: "host down" in {row["name"] for row in fleet.qd_json("alerts")}, "the alert that lasts"
    )


def test_incident_file_order_and_job_of_0_3_0_open(opened: OpenedHome) -> None:
    if opened.version in ("0.1.0", "0.2.0"):
        pytest.skip("it had none of them")
    fleet = opened.fleet
    incident = fleet.qd_json("incident", "open", str(fleet.home / INCIDENT))
    assert incident["verified"] and {"n1", "away"} <= set(incident["nodes"])
    assert any("too tired" in record["text"] for record in incident["records"])
    assert [(row["op"], row["node"]) for row in fleet.qd_json("orders")] == [("cordon", "away")]
    assert (fleet.qd_json("jobs")[-1]["state"], fleet.qd_json("jobs")[-1]["done"]) == ("done", 1)


@pytest.mark.slow_variants
@pytest.mark.parametrize("version", releases_since("0.4.0"))
def test_stored_secret_and_contact_have_their_values(tmp_path: Path, version: str) -> None:
    with Fleet(unpack_home(version, tmp_path)) as fleet:
        fleet.agent("n1", mesh="lab").start().wait("node.ready")
        assert ("db", "ops1@host1") in [(row["name"], row["by"]) for row in fleet.qd_json("secrets")]
        assert ("phone", "json") in [(row["name"], row["service"]) for row in fleet.qd_json("contacts")]
        tried = fleet.qd("contacts", "test", "phone")  # nothing listens at its URL
        assert tried.returncode == 1 and "refused" in tried.stderr, tried.stderr

        seen, spec = tmp_path / "seen", tmp_path / "spec.toml"
        command = json.dumps(["sh", "-c", 'printf %s "$DB" >"$0"; exec sleep 600', str(seen)])
        spec.write_text(f'[[daemon]]\nname = "reader"\ncommand = {command}\nsecrets = {{ DB = "db" }}\n')
        assert fleet.qd("apply", str(spec), "--yes").returncode == 0
        assert fleet.qd("uncordon", "n1").returncode == 0
        assert wait_until(lambda: seen.exists() and seen.read_text(), "the daemon has its secret") == SECRET


@pytest.mark.slow
@pytest.mark.parametrize("version", releases_since("0.4.0"))
def test_stored_check_history_and_heartbeat_run_are_known(tmp_path: Path, version: str) -> None:
    """Both expire, so the clock is set to an hour after the recording."""
    home = unpack_home(version, tmp_path)
    stored = json.loads((home / CHECK_PAGES).read_text())
    recorded_s = stored["backup"]["history"]["changes"][0]["at_ms"] / 1000
    clock = wrong_clock(f"{recorded_s + 3600 - time.time():+.0f}")
    with Fleet(home, **clock) as fleet:
        fleet.agent("n1", mesh="lab").start().wait("node.ready")
        states = {name: page["state"] for name, page in stored.items()}
        wait_until(
            lambda: {row["name"]: row["state"] for row in fleet.qd_json("checks")}.items() >= states.items(),
            "the states",
        )
        pages = {name: fleet.qd_json("check", name) for name in stored}
        if is_since(version, "0.5.0"):
            assert fleet.qd_json("check", "nas")["last_lines"] == ["2 files vanished"]

    for name, page in pages.items():
        [change] = stored[name]["history"]["changes"]
        assert change in page["history"]["changes"], name
    shop, backup = pages["shop"], pages["backup"]
    [before] = [each for each in stored["shop"]["history"]["half_hours"] if each["down_ms"]]
    [after] = [each for each in shop["history"]["half_hours"] if each["at_ms"] == before["at_ms"]]
    assert after["down_ms"] >= before["down_ms"]
    assert (backup["last_lines"], backup["took_ms"]) == (["3 files saved"], stored["backup"]["took_ms"])
    assert [(run["node"], run["ok"]) for run in backup["results"]] == [("n1", True)]


@pytest.mark.parametrize("version", releases_since("0.5.0"))
@pytest.mark.slow_variants
def test_stored_report_schedule_and_ping_token_still_apply(tmp_path: Path, version: str) -> None:
    with Fleet(unpack_home(version, tmp_path)) as fleet:
        node = fleet.agent("n1", "--metrics", "0", mesh="lab").start()
        node.wait("node.ready")
        address = node.wait("metrics.ready")["addr"]
        reports = {row["name"]: row["report"] for row in fleet.qd_json("contacts")}
        assert reports["weekly"].startswith(REPORT_SCHEDULE)

        def is_ping_recorded() -> bool:
            try:
                urllib.request.urlopen(f"http://{address}/ping/{PING_TOKEN}/24", b"again", timeout=10).close()
            except OSError:  # the agent hasn't loaded its checks yet
                return False
            page = fleet.qd_json("check", "nas")
            return page["state"] == "up" and page["last_lines"] == ["again"]

        wait_until(is_ping_recorded, "exit status 24 counts as a success")


@pytest.fixture(scope="module")
def fleet_of_0_6(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with Fleet(unpack_home("0.6.0", tmp_path_factory.mktemp("stored"))) as fleet:
        fleet.agent("n1", mesh="lab").start().wait("node.ready")
        yield fleet


def test_host_settings_of_0_6_0_still_apply(fleet_of_0_6: Fleet) -> None:
    def settings_from_spec() -> dict[str, Any]:
        rows = fleet_of_0_6.qd_json("config")
        return {row["key"]: row["value"] for row in rows if row["source"] == "spec"}

    assert wait_until(settings_from_spec, "the settings of [[host]]") == {
        "ignore_services": ["scratch-*"],
        "never_restart": ["postgresql@*"],
        "disk_full": 99,
    }


def test_command_check_severity_and_disabled_check_of_0_6_0_still_apply(fleet_of_0_6: Fleet) -> None:
    def warnings() -> list[dict[str, Any]]:
        return [row for row in fleet_of_0_6.qd_json("alerts") if row["name"] == "long queue"]

    wait_until(lambda: fleet_of_0_6.qd_json("check", "queue")["state"] == "warning", "the command runs")
    assert "12 mails wait" in fleet_of_0_6.qd_json("check", "queue")["reason"]
    [alert] = wait_until(warnings, "the alert about the command check")
    assert alert["severity"] == "warning"
    assert fleet_of_0_6.qd_json("check", "wiki")["state"] == "disabled"


def test_route_of_0_6_0_still_selects_its_contact(fleet_of_0_6: Fleet) -> None:
    expected = {"host down": ["oncall", "pager"], "check failed": ["phone", "weekly"]}

    def is_routed() -> bool:
        contacts = {row["name"]: row["to"] for row in fleet_of_0_6.qd_json("alerts")}
        return all(contacts.get(alert) == names for alert, names in expected.items())

    wait_until(is_routed, "`pager` gets only the alerts of its routes")


def test_saved_spec_of_0_6_0_can_be_applied_with_its_maintenance_window(fleet_of_0_6: Fleet) -> None:
    saved = fleet_of_0_6.home / "config/specs/lab.toml"
    assert saved.read_text() == spec_of("0.6.0")
    applied = fleet_of_0_6.qd("apply", str(saved), "--yes")
    assert applied.returncode == 0, applied.stderr
    assert "nothing changes" in applied.stderr
    assert "silence tag.zone=a mutes n1 from" in applied.stderr


def test_mesh_that_0_6_0_has_seen_is_still_down(fleet_of_0_6: Fleet) -> None:
    meshes = {row["mesh"]: row for row in fleet_of_0_6.qd_json("meshes")}
    assert meshes[OTHER_MESH]["expired"]
    assert meshes[OTHER_MESH]["hosts"]["total"] == 1


@pytest.mark.slow
def test_histories_of_a_command_check_and_a_removed_check_of_0_6_0_are_known(tmp_path: Path) -> None:
    """Both expire, so the clock is set to an hour after the recording."""
    home = unpack_home("0.6.0", tmp_path)
    stored = json.loads((home / CHECK_PAGES_0_6).read_text())
    recorded_s = stored["retired"]["history"]["changes"][0]["at_ms"] / 1000
    spec = tmp_path / "spec.toml"
    spec.write_text(spec_of("0.6.0") + REMOVED_CHECK)
    with Fleet(home, **wrong_clock(f"{recorded_s + 3600 - time.time():+.0f}")) as fleet:
        fleet.agent("n1", mesh="lab").start().wait("node.ready")
        assert fleet.qd("apply", str(spec), "--yes").returncode == 0
        wait_until(lambda: "retired" in {row["name"] for row in fleet.qd_json("checks")}, "the check is back")
        for name, page in stored.items():
            assert page["history"]["changes"][0] in fleet.qd_json("check", name)["history"]["changes"], name


@pytest.fixture(scope="module")
def fleet_of_0_8(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with Fleet(unpack_home("0.8.0", tmp_path_factory.mktemp("stored"))) as fleet:
        fleet.agent("n1", mesh="lab").start().wait("node.ready")
        yield fleet


def test_selector_of_0_8_0_still_needs_both_conditions(fleet_of_0_8: Fleet) -> None:
    def ignored() -> list[str]:
        return next(
            row["value"] for row in fleet_of_0_8.qd_json("config") if row["key"] == "ignore_unwatched"
        )

    assert wait_until(ignored, "the settings of [[host]]") == ["both-conditions"]


def test_secret_that_0_8_0_has_replaced_is_still_masked(fleet_of_0_8: Fleet) -> None:
    log = fleet_of_0_8.qd("logs", "n1/web").stdout
    assert "opened with" in log and REPLACED_SECRET not in log


def test_admissions_and_invitations_of_0_8_0_are_known(fleet_of_0_8: Fleet) -> None:
    state = AccessFile(Home.open(fleet_of_0_8.home), "lab").read().state
    has_secrets = {member.name: member.secrets for member in state.members.values() if member.op_id}
    assert has_secrets.items() >= {"n1": True, "away": True, INVITED_HOST: False}.items()
    assert sorted(bool(invitation.joined) for invitation in state.invitations.values()) == [False, True]
