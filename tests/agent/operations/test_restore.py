"""A node is what operators made of it by the chain, also where its own disk has forgotten it."""

from pathlib import Path

import pytest

from agent.chain.admin.admin_state import Desired, Drain
from agent.chain.hlc import Position
from agent.chain.journal.journal import STANDING, Journal
from agent.context.node_folder import NodeFolder
from agent.operations.restore import SpecBackup, former_nodes, missing_ops
from agent.programs.reconciler.inputs import AdminOp
from agent.programs.reconciler.maintenance import Maintenance
from agent.programs.reconciler.node_lifecycle import Drain as OwnDrain
from agent.programs.reconciler.node_lifecycle import NodeLifecycle
from agent.protocol.maintenance_state import MaintenanceState
from agent.protocol.settings.config import load
from agent.system.home import Home
from discovery.identity import Identity

ME = 7
NOW_MS = 1_750_000_000_000
SPOKEN = Position(NOW_MS, 0, ME, 1)


def life(cordon: bool = False, drain: bool = False, maintenance: str = "active") -> NodeLifecycle:
    found = NodeLifecycle(cordon=cordon, drain=OwnDrain(0, 1, None, None) if drain else None)
    found.maintenance = Maintenance(state=MaintenanceState(maintenance))
    return found


@pytest.mark.parametrize(
    ("desired", "own", "ops"),
    [
        (Desired(cordoned=True), life(), ["cordon"]),
        (Desired(cordoned=True), life(cordon=True), []),
        (Desired(), life(cordon=True), ["uncordon"]),
        (Desired(), life(drain=True), ["resume"]),
        (Desired(maintenance=True), life(), ["enter_maintenance"]),
        (Desired(maintenance=True), life(maintenance="maintenance"), []),
        (Desired(), life(maintenance="drain_failed"), ["exit_maintenance"]),
        (Desired(), life(maintenance="recovery"), []),
    ],
)
def test_missing_ops_bring_the_node_to_the_state_in_the_chain(
    desired: Desired, own: NodeLifecycle, ops: list[str]
) -> None:
    printed = Desired(desired.cordoned, desired.drain, desired.maintenance, changed=SPOKEN)
    assert [op.op for op in missing_ops(printed, own, ME, NOW_MS, 300_000)] == ops


def test_restored_drain_has_the_remaining_time_and_never_more_than_its_deadline() -> None:
    for now_ms, left_ms in ((NOW_MS + 40_000, 20_000), (NOW_MS + 90_000, 0), (NOW_MS - 10**9, 60_000)):
        desired = Desired(drain=Drain(NOW_MS, 60_000, "ops1", "op"), changed=SPOKEN)
        assert missing_ops(desired, life(), ME, now_ms, 300_000) == [
            AdminOp("drain", ME, left_ms, "ops1", "op")
        ]


def test_chain_without_an_op_about_the_node_changes_nothing() -> None:
    assert missing_ops(Desired(), life(cordon=True, drain=True), ME, NOW_MS, 300_000) == []


def test_settings_of_a_node_under_its_former_name_are_reported(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    for name, standing in (("web1", {"cordoned": True}), ("web2", {}), ("web3", {"cordoned": True})):
        place = NodeFolder(load({"mesh": "lab", "name": name}, home.config, {}), home)
        place.journal.set_urgently({STANDING: standing})
        place.journal.close()
        if name != "web3":  # the node runs now
            place._lock.close()
    assert former_nodes(home.node_dir("lab", "web9")) == ["web1 (cordoned)"]
    assert former_nodes(home.node_dir("lab", "web1")) == []
    place._lock.close()


def test_spec_backup_returns_the_last_saved_spec(tmp_path: Path) -> None:
    with Journal(tmp_path / "journal.db", Identity.from_seed(b"t" * 32)) as journal:
        kept = SpecBackup(journal)
        assert kept.load() is None
        kept.save('[[daemon]]\nname = "web"\ncommand = ["web"]\n')
        assert [daemon.name for daemon in kept.load().daemon] == ["web"]
        kept.save(None)
        assert kept.load() is None
