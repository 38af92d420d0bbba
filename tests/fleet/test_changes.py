"""Changes of a host, as `qd changes` lists them: while its node runs, and after the node's death."""

import asyncio
import json
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from agent.protocol.lists.listing import AWAY
from agent.protocol.lists.services import SERVICES
from tests.fleet.harness import Fleet
from tests.fleet.node_files import stored_chains
from tests.waiting import eventually, wait_until
from tui.client.incidents import incident_file, recorded_agent

pytestmark = pytest.mark.fleet


@pytest.mark.main_path
def test_change_of_a_host_is_listed_once_and_outlives_its_node(fleet: Fleet) -> None:
    first, second = fleet.boot("n1", "n2")
    units = fleet.home / ".config/systemd/user"
    units.mkdir(parents=True)
    (units / "gr\udcfcn.conf").touch()
    (units / "web.service").write_text("[Service]\n")

    def changes(*words: str) -> list[dict[str, Any]]:
        return [
            row
            for row in fleet.qd_json("changes", "--since", "5m", *words)
            if row["subject"] == "web.service"
        ]

    (row,) = wait_until(changes, "the new unit is listed")
    assert (row["kind"], row["from"], row["by"]) == ("unit", None, None) and "10 bytes" in row["text"]

    @eventually
    def _() -> None:
        assert {at_node["node"] for name in ("n1", "n2") for at_node in changes(name)} == {"n1", "n2"}
        table = fleet.qd("changes", "--since", "5m").stdout
        assert "web.service new, 10 bytes" in table and "/gr\\xfcn.conf new" in table

    noted, other = (first, second) if row["node"] == "n1" else (second, first)
    wait_until(lambda: b"web.service" in stored_chains(fleet, other), "the neighbour has the record")
    noted.signal(signal.SIGKILL)
    other.wait("node.changed", node=noted.name, to="dead")
    assert changes(noted.name, "--via", other.name) == [row]


def test_command_is_a_change_by_its_operator(fleet: Fleet) -> None:
    fleet.agent("n1").start().wait("node.ready")
    assert fleet.qd("cordon", "n1").returncode == 0
    (row,) = [row for row in fleet.qd_json("changes", "n1") if row["kind"] == "command"]
    assert (row["subject"], row["node"]) == ("cordon", "n1") and row["by"]
    unknown = fleet.qd("changes", "n7")
    assert unknown.returncode == 2 and "n7: no such node" in unknown.stderr


def test_more_changes_than_one_answer_holds_are_said_and_can_all_be_read(
    fleet: Fleet, tmp_path: Path
) -> None:
    noting, other = sorted(fleet.boot("n1", "n2"), key=lambda agent: fleet.entry(agent).id)
    fleet.qd("changes")  # the first look only learns what is there
    units = fleet.home / ".config/systemd/user"
    (made := tmp_path / "user").mkdir()
    for number in range(2100):  # more than 20 in one folder would be one change
        (made / f"folder-{number // 20}").mkdir(exist_ok=True)
        (made / f"folder-{number // 20}/part-{number}.conf").touch()
    units.parent.mkdir(parents=True)
    made.rename(units)

    def listed(*words: str) -> tuple[set[str], str]:
        done = fleet.qd("changes", noting.name, "--via", other.name, "--json", *words)
        return {row["subject"] for row in json.loads(done.stdout) if "part-" in row["subject"]}, done.stderr

    newest, warning = wait_until(lambda: (found := listed())[1] and found, "more changes than are listed", 30)
    (skip,) = re.findall(rf"has more changes than .* `qd changes {noting.name} --skip (\d+)`", warning)
    earlier, warning = listed("--skip", skip)
    assert len(newest | earlier) == 2100 and not newest & earlier and not warning
    file = str(tmp_path / "night.incident")
    assert fleet.qd("incident", "--since", "10m", "-o", file).returncode == 0
    assert "has more changes than" in fleet.qd("incident", "open", file, "--json").stderr


def test_host_that_is_away_is_named_and_keeps_its_own_changes(fleet: Fleet) -> None:
    holder, other, gone = fleet.boot("n1", "n2", "n3")
    assert fleet.qd("tag", "n3", "rack=7").returncode == 0
    assert (
        fleet.qd("run", "n3", "--confirm", "1h", "--undo", "true", "--", "true", "last-word").returncode == 0
    )
    # The tag is in the admin chain, too. The command is only in the records of n3, behind the tag.
    wait_until(
        lambda: all(b"last-word" in stored_chains(fleet, each) for each in (holder, other)),
        "both have its records",
    )
    gone.stop()
    holder.wait("node.evicted", node="n3")
    for command in ("services", "top", "failures", "changes", "audit", "view services", "view audit"):
        done = fleet.qd(*command.split(), "--via", "n1")
        assert done.returncode == 0 and "n3: away" in done.stderr, command
    done = fleet.qd("search", "rack=7", "--json", "--via", "n1")
    assert [hit["node"] for hit in json.loads(done.stdout) if hit["where"] == "change"] == ["n3"]
    assert "n3: away" in done.stderr
    done = fleet.qd("confirm", "--yes", "--via", "n1")
    assert done.returncode == 3 and "n3" in done.stderr
    file = str(fleet.home / "night.incident")
    assert fleet.qd("incident", "--since", "10m", "-o", file, "--via", "n1").returncode == 0
    recorded = asyncio.run(recorded_agent.connect(incident_file.read(Path(file)).incident, file))
    assert [note.node for note in asyncio.run(recorded.fetch(SERVICES)).notes if note.code == AWAY] == ["n3"]
    assert fleet.qd("forget", "n3", "--yes", "--via", "n1").returncode == 0
    wait_until(lambda: "n3" not in fleet.qd("services", "--via", "n1").stderr, "it is no longer missed")
    other.stop()
    wait_until(
        lambda: "n1: sees no other host" in fleet.qd("orders", "--via", "n1").stderr,
        "it says that it is alone",
    )


def test_only_a_spec_that_changed_a_daemon_is_offered_as_a_cause(fleet: Fleet, tmp_path: Path) -> None:
    fleet.agent("n1").start().wait("node.ready")
    daemon = '[[daemon]]\nname = "bad"\ncommand = ["false"]\n'
    alert = '[[alert]]\nname = "hot"\nwhen = "fleet cpu>99"\n'
    for text in (alert, alert + daemon):
        (spec := tmp_path / "fleet.toml").write_text(text)
        fleet.qd("apply", str(spec), "--yes")
    causes = wait_until(lambda: fleet.qd_json("node", "n1")["changes"], "the node has trouble")
    specs = [row["subject"] for row in fleet.qd_json("changes") if row["kind"] == "spec"]
    assert [row["subject"] for row in causes if row["kind"] == "spec"] == [specs[1]]
