"""Daemons that take their time to get ready, that wait for others, that are another version, and a node that stops."""

from agent.programs.reconciler.inputs import DaemonIntent, DaemonLifecycle, Stopping, Synced
from agent.programs.reconciler.node_lifecycle import refusal
from discovery.lifecycle import State
from tests.agent.programs.reconciler.simulated_node import SimulatedNode, start, stop


def kinds(actions: list[dict[str, object]]) -> list[tuple[object, object]]:
    return [(action["kind"], action.get("daemon")) for action in actions]


def word(node: SimulatedNode, daemon: str) -> str:
    return next(row["state"] for row in node.snapshot()["daemons"] if row["daemon"] == daemon)


def test_starting_daemon_is_shown_as_starting_and_not_started_twice() -> None:
    node = SimulatedNode().publish(Synced()).want("web")
    assert kinds(node.tick(500)) == [("start_daemon", "web")]
    node.signal("web", "starting")
    assert word(node, "web") == "starting"
    assert node.tick(60_000) == []
    node.signal("web", "started")
    assert word(node, "web") == "running"


def test_starting_daemon_that_is_no_longer_wanted_is_stopped() -> None:
    node = SimulatedNode().publish(Synced()).want("web")
    node.tick(500)
    node.signal("web", "starting").want("web", "stop")
    assert kinds(node.tick(1000)) == [("stop_daemon", "web")]
    node.signal("web", "started")
    assert word(node, "web") == "stopping", "getting ready while it is asked to end takes nothing back"
    assert node.tick(1500) == []


def test_starting_daemon_keeps_a_draining_node_from_being_empty() -> None:
    node = SimulatedNode().publish(Synced()).want("web")
    node.tick(500)
    node.signal("web", "starting").admin("drain")
    assert node.state.remaining_work() == ["1 daemon running (web)"]


def test_starting_daemon_is_not_healthy_so_exiting_waits_for_it() -> None:
    node = SimulatedNode().publish(Synced()).want("web").admin("enter_maintenance").observed("maintenance")
    node.admin("exit_maintenance")
    assert kinds(node.tick(500)) == [("start_daemon", "web")]
    node.signal("web", "starting")
    assert node.tick(1000) == []
    node.signal("web", "started")
    assert [a["target"] for a in node.tick(1500)] == ["recovery"]


def test_daemon_starts_once_the_daemons_in_after_run_well() -> None:
    node = (
        SimulatedNode()
        .publish(Synced())
        .want("db")
        .publish(DaemonIntent("web", "run", None, ("db", "elsewhere")))
    )
    assert kinds(node.tick(500)) == [("start_daemon", "db")]
    assert {"what": "start daemon web", "reason": "db is not healthy yet", "in_ms": None} in (
        node.snapshot()["held_back"]
    )
    node.signal("db", "starting")
    assert node.tick(1000) == []
    node.signal("db", "started")
    assert kinds(node.tick(1500)) == [("start_daemon", "web")]
    node.signal("web", "started").signal("db", "crashed", reason="exit 1")
    assert "web" not in [target for _, target in kinds(node.tick(2000))], "what runs stays"


def test_daemon_of_another_version_than_wanted_is_restarted_once() -> None:
    node = SimulatedNode().publish(Synced(), DaemonIntent("web", "run", version="v1"))
    node.tick(500)
    node.publish(DaemonLifecycle("web", "started", version="v1"))
    assert node.tick(1000) == []
    node.publish(DaemonIntent("web", "run", version="v2"))
    assert kinds(node.tick(1500)) == [("stop_daemon", "web")]
    node.signal("web", "crashed", reason="signal 15")
    assert kinds(node.tick(2000)) == [("start_daemon", "web")], "it ended because we said so: no crash"
    node.publish(DaemonLifecycle("web", "started", version="v2"))
    assert node.tick(2500) == []


def test_daemon_adopted_in_an_older_version_is_restarted() -> None:
    node = SimulatedNode().publish(Synced(), DaemonLifecycle("web", "started", version="v1"))
    node.publish(DaemonIntent("web", "run", version="v2"))
    assert kinds(node.tick(500)) == [("stop_daemon", "web")]


def test_unknown_version_restarts_nothing() -> None:
    node = SimulatedNode().publish(
        Synced(), DaemonLifecycle("web", "started"), DaemonIntent("web", "run", version="v2")
    )
    assert node.tick(500) == []


def test_stopping_node_drains_and_starts_no_daemon() -> None:
    node = SimulatedNode().publish(Synced()).want("web").want("db")
    node.tick(500)
    node.signal("web", "started").publish(Stopping("ops1", "01OP"))
    assert node.transitions[-1].new is State.DRAINING
    assert (node.transitions[-1].reason, node.transitions[-1].by) == ("stopping", "ops1")
    assert kinds(node.tick(1000)) == [("stop_daemon", "web")]
    node.signal("web", "exited_cleanly")
    assert node.tick(60_000) == [] and node.state.remaining_work() == []


def test_resume_does_not_stop_the_end_of_a_node() -> None:
    node = SimulatedNode().publish(Synced(), Stopping()).admin("resume")
    assert node.state.life.state is State.DRAINING
    assert refusal(State.LEAVING, "resume") is not None


def test_stop_uses_the_daemons_own_grace_up_to_the_operators_deadline() -> None:
    node = (
        SimulatedNode()
        .publish(Synced(), DaemonLifecycle("web", "started", grace_ms=120_000))
        .want("web", "stop")
    )
    assert node.tick(500) == [stop("web", 120_500)]
    node = SimulatedNode().publish(Synced(), DaemonLifecycle("web", "started", grace_ms=120_000)).want("web")
    node.tick(500)
    node.admin("drain", deadline_ms=60_000)
    assert node.tick(1_000) == [stop("web", 60_500)]
    assert node.tick(60_000) == []
    assert node.tick(60_500) == [stop("web", 60_500)], "the deadline has passed: no time is left"
    assert node.tick(61_000) == []
    node.signal("web", "killed")
    assert node.snapshot()["daemons"][0]["state"] == "stopped"


def test_daemon_killed_after_its_grace_counts_no_crash() -> None:
    node = SimulatedNode().publish(Synced(), DaemonLifecycle("web", "started")).want("web")
    node.signal("web", "killed")
    assert node.tick(500) == [start("web")]
