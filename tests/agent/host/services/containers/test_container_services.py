"""Containers over the Docker API: list, log, start and stop."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from agent.host.log_query import LogQuery
from agent.host.services.containers import container_control, container_exit_causes, docker_api
from agent.host.services.containers import container_services as containers_module
from agent.host.services.containers.container_logs import parse_log_line
from agent.host.services.containers.container_services import Containers
from agent.host.services.containers.container_state import parse_time_ms
from agent.host.services.containers.docker_api import DockerApi
from agent.host.services.own_cgroup import find_container_ids
from discovery.errors import Refused
from tests.agent.host.services.fake_engine import ID, FakeEngine, container_engine

UNUSED_PID = 2**22


def control_of(containers: Containers) -> container_control.ContainerControl:
    return container_control.ContainerControl(
        containers, "n1", lambda verb, unit: pytest.fail(f"{verb} {unit}")
    )


def run_scenario(
    place: Path,
    monkeypatch: pytest.MonkeyPatch,
    scenario: Callable[[FakeEngine, Containers], Awaitable[None]],
    stopped_by: Callable[[str], str | None] = lambda name: None,
) -> None:
    async def main() -> None:
        async with container_engine(place, monkeypatch) as there:
            await scenario(there, Containers(dict, stopped_by))

    asyncio.run(main())


def test_container_is_listed_stopped_started_and_log_is_read(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopped: dict[str, str] = {}

    async def scenario(there: FakeEngine, containers: Containers) -> None:
        rows, _, _, unread = await containers.rows()
        assert [(r.name, r.state, r.pid, r.enabled) for r in rows] == [("box", "running", 77, False)]
        assert containers.names == {ID: "box"} and unread == []
        assert (await control_of(containers).control("stop", "box"))[:2] == ("done", "stopped")
        row = (await containers.rows())[0][0]
        assert (row.state, row.reason, row.bad) == ("stopped", "stopped by somebody on its host", False)
        stopped["box"] = "ops1"
        assert (await containers.rows())[0][0].reason == "stopped by ops1"
        there.state["ExitCode"] = 1
        row = (await containers.rows())[0][0]
        assert (row.state, row.reason, row.bad) == ("stopped", "stopped by ops1 (exit status 1)", False)
        assert (await control_of(containers).control("restart", "box"))[:2] == ("done", "running")
        assert there.asked == ["stop", "restart"]
        stopped.clear()
        there.past_events.clear()
        there.ends(3)
        row = (await containers.rows())[0][0]
        assert (row.state, row.reason, row.bad) == ("failed", "exit status 3", True)
        lines = [line async for line in containers.read_log("box", 10, False)]
        assert [line["line"] for line in lines] == ["ready", "\\x1b[31mbad"]
        assert lines[0]["at_ms"] == parse_time_ms("2026-01-02T03:04:05.5Z")
        assert "tail=10&" in there.targets[-1]
        assert (
            len([line async for line in containers.read_log("box", LogQuery(None).lines_to_read, False)]) == 2
        )
        assert "tail=all&" in there.targets[-1]
        with pytest.raises(Refused, match="no such container"):
            await control_of(containers).control("stop", "nosuch")

    run_scenario(socket_folder, monkeypatch, scenario, stopped.get)


def test_requests_name_the_version_of_the_engine(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        await containers.rows()
        assert there.targets == ["/_ping", "/v1.41/containers/json?all=1", f"/v1.41/containers/{ID}/json"]

    run_scenario(socket_folder, monkeypatch, scenario)


def test_engine_is_asked_only_for_names_that_are_unknown_or_old(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        async def asks(*ids: str) -> bool:
            there.targets.clear()
            await containers.refresh_names(set(ids))
            return bool(there.targets)

        assert [await asks(), await asks(ID), await asks(ID), await asks(ID, "cd")] == [
            False,
            True,
            False,
            True,
        ]
        assert containers.names == {ID: "box"}
        monkeypatch.setattr(containers_module, "NAMES_FRESH_S", 0)
        assert [await asks(), await asks(ID)] == [False, True]

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.parametrize(("verb", "state"), [("stop", "stopping"), ("restart", "restarting")])
def test_container_that_stops_slowly_is_accepted_and_command_goes_on(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch, verb: str, state: str
) -> None:
    monkeypatch.setattr(docker_api, "RESPONSE_TIMEOUT_S", 1.0)
    monkeypatch.setattr(container_control, "COMMAND_TIMEOUT_S", 1.2)

    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.may_stop.clear()
        control = control_of(containers)
        result, shown, reason = await control.control(verb, "box")
        assert (result, shown, reason) == ("accepted", state, "box: podman is still working on it")
        assert (await control.control(verb, "box"))[0] == "accepted" and there.asked == [verb]
        assert (await containers.rows()).rows[0].state == state
        there.may_stop.set()
        while there.state["Status"] == "running" and there.state["Pid"] == 77:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert there.state["Status"] == ("exited" if verb == "stop" else "running")

    run_scenario(socket_folder, monkeypatch, scenario)


def test_log_of_quiet_container_is_followed_without_time_limit(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(docker_api, "RESPONSE_TIMEOUT_S", 1.0)

    async def scenario(there: FakeEngine, containers: Containers) -> None:
        line, there.log = there.log[0], []
        following = asyncio.ensure_future(anext(containers.read_log("box", 0, True)))
        assert not (await asyncio.wait({following}, timeout=1.5))[0]
        there.log = [line]
        assert (await following)["line"] == "ready"

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.parametrize(
    ("verb", "asked"),
    [("start", ["unpause"]), ("stop", ["unpause", "stop"]), ("restart", ["unpause", "restart"])],
)
def test_paused_container_runs_and_can_be_started_and_stopped(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch, verb: str, asked: list[str]
) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.state["Status"] = "paused"
        row = (await containers.rows())[0][0]
        assert (row.state, row.reason, row.health) == ("running", "paused on its host", "degraded")
        result, state, _ = await control_of(containers).control(verb, "box")
        assert (result, state) == ("done", "stopped" if verb == "stop" else "running")
        assert there.asked == asked

    run_scenario(socket_folder, monkeypatch, scenario)


def test_unhealthy_container_counts_as_trouble(socket_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.state["Health"] = {"Status": "unhealthy", "Log": [{"Output": "no answer\n"}]}
        row = (await containers.rows())[0][0]
        assert (row.state, row.health, row.bad) == ("running", "unhealthy", True)
        assert row.reason == "its health check fails: no answer"

    run_scenario(socket_folder, monkeypatch, scenario)


OTHER = "cd" * 32


@pytest.mark.parametrize(
    ("cgroup", "mountinfo"),
    [
        (f"4:memory:/docker/{ID}\n", ""),
        (
            "0::/\n",
            f"653 1 8:1 /var/lib/docker/containers/{ID}/hostname /etc/hostname rw - ext4 /dev/sda1 rw\n",
        ),
        (
            "0::/\n",
            f"60 5 0:24 /containers/storage/overlay-containers/{ID}/userdata/.containerenv /run/.containerenv rw\n"
            f"61 5 0:24 / /var/lib/containers/storage/overlay-containers/{OTHER}/userdata/shm rw - tmpfs shm rw\n",
        ),
    ],
)
def test_own_container_is_found_with_both_versions_of_cgroups(cgroup: str, mountinfo: str) -> None:
    assert find_container_ids(cgroup, mountinfo) == {ID}


def test_own_container_is_not_stopped(socket_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(container_control, "own_containers", lambda: frozenset({ID}))

    async def scenario(there: FakeEngine, containers: Containers) -> None:
        with pytest.raises(Refused, match="box is the container in which the agent itself runs"):
            await control_of(containers).control("stop", "box")
        assert there.asked == []

    run_scenario(socket_folder, monkeypatch, scenario)


def test_log_line_without_time_is_returned_unchanged() -> None:
    assert parse_log_line(b"no time at all") == {"at_ms": None, "line": "no time at all"}
    assert parse_time_ms("0001-01-01T00:00:00Z") is None


@pytest.mark.parametrize(("code", "reason"), [(3, "restarted after a crash: exit status 3"), (0, None)])
def test_container_that_its_engine_restarted_has_failed_for_a_minute_if_it_crashed(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch, code: int, reason: str | None
) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.ends(code)
        there.starts()
        there.restarts = 1
        (row,) = (await containers.rows()).rows
        assert (row.state, row.reason, row.bad) == ("running", reason, reason is not None)
        assert row.log_line == (reason and "bad")
        there.state["StartedAt"] = "2026-01-02T03:04:05Z"
        assert await containers.failed() == []

    run_scenario(socket_folder, monkeypatch, scenario)


def test_long_cause_of_a_crash_keeps_the_error_that_follows_a_path(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = f"2026-01-02T03:04:05.5Z cat: {'/folder' * 40}/mail.conf: No such file or directory\n"

    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.log = [(2, line.encode())]
        there.policy = "on-failure"
        there.ends(1)
        (row,) = (await containers.rows()).rows
        assert row.log_line.startswith("cat: /folder/")
        assert row.log_line.endswith("/mail.conf: No such file or directory")
        assert len(row.log_line) == container_exit_causes.CAUSE_CELLS

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.parametrize(
    ("ended", "policy", "state"),
    [
        ({"ExitCode": 137}, "no", "stopped"),
        ({"ExitCode": 2}, "unless-stopped", "stopped"),
        ({"ExitCode": 137, "OOMKilled": True}, "no", "failed"),
        ({"ExitCode": 128, "Error": "port is taken"}, "always", "failed"),
        ({"ExitCode": 3}, "on-failure", "failed"),
    ],
)
def test_stop_by_hand_is_no_failure_when_the_engine_has_forgotten_it(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch, ended: dict[str, object], policy: str, state: str
) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.state |= {"Status": "exited", "FinishedAt": "2020-01-02T03:04:05Z", **ended}
        there.policy = policy
        assert [(row.state, row.bad) for row in (await containers.rows()).rows] == [
            (state, state == "failed")
        ]

    run_scenario(socket_folder, monkeypatch, scenario)


def test_stop_says_that_the_policy_always_starts_it_again(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.policy = "always"
        assert "its restart policy `always` starts it again" in str(
            (await control_of(containers).control("stop", "box"))[2]
        )

    run_scenario(socket_folder, monkeypatch, scenario)


def test_long_line_is_whole_and_the_other_output_stays_out_of_it(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stamp, piece = b"2026-01-02T03:04:05.5Z ", b"x" * docker_api.PIECE_BYTES

    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.log = [(1, stamp + piece), (2, stamp + b"warn\n"), (1, stamp + b"end\n")]
        assert [line["line"] async for line in containers.read_log("box", 10, False)] == [
            "warn",
            f"{piece.decode()}end",
        ]

    run_scenario(socket_folder, monkeypatch, scenario)
    assert docker_api._without_inner_times(stamp + piece + stamp + b"end") == stamp + piece + b"end"


def test_restart_is_a_crash_while_events_are_late_unless_the_last_known_end_was_clean(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        async def is_bad_after_restart(events_s: float) -> bool:
            there.ends(0)
            there.starts()
            there.restarts += 1
            there.past_events_s = events_s
            return bool(await containers.failed())

        assert [await is_bad_after_restart(events_s) for events_s in (30, 0, 30)] == [True, False, False]

    run_scenario(socket_folder, monkeypatch, scenario)


def test_stopped_container_is_no_failure_while_a_busy_engine_looks_for_its_events(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.stop_code, there.past_events_s = 1, 2 * container_exit_causes.EVENTS_TIMEOUT_S
        await control_of(containers).control("stop", "box")
        assert await containers.failed() == []

    run_scenario(socket_folder, monkeypatch, scenario)


def test_crash_is_a_failure_if_events_never_come_and_only_the_first_list_waits_long_for_them(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.policy, there.past_events_s = "on-failure", 3600
        there.ends(3)
        for timeout_s in (0.1, 3600):
            monkeypatch.setattr(container_exit_causes, "END_TIMEOUT_S", timeout_s)
            assert [(row.reason, row.ago_ms) for row in await containers.failed()] == [
                ("exit status 3", None)
            ]

    run_scenario(socket_folder, monkeypatch, scenario)


def test_end_that_podman_may_still_explain_is_unsettled_however_long_the_list_takes(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DockerApi, "is_libpod", True)

    async def scenario(there: FakeEngine, containers: Containers) -> None:
        def clock_ms() -> int:
            """A minute passes with the question for events."""
            return ended_ms + 60_000 * any("/events" in target for target in there.targets)

        there.ends(1)
        ended_ms = parse_time_ms(there.state["FinishedAt"])
        monkeypatch.setattr(container_exit_causes, "wall_ms", clock_ms)
        assert await containers.failed() == [] and containers.unsettled == {"box"}

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.parametrize(
    ("pid", "ended_ago_ms", "has_failed"),
    [(UNUSED_PID, 500, True), (UNUSED_PID, 100, False), (1, 500, False), (1, 3000, True), ("", 500, False)],
)
def test_podman_exit_is_a_failure_once_conmon_has_exited(
    socket_folder, monkeypatch, pid, ended_ago_ms, has_failed
):
    monkeypatch.setattr(DockerApi, "is_libpod", True)

    async def scenario(podman, containers):
        podman.conmon_pid_file = socket_folder / "conmon.pid"
        podman.conmon_pid_file.write_text(str(pid))
        podman.ends(1)
        now_ms = parse_time_ms(podman.state["FinishedAt"]) + ended_ago_ms
        monkeypatch.setattr(container_exit_causes, "wall_ms", lambda: now_ms)
        assert bool(await containers.failed()) is has_failed

    run_scenario(socket_folder, monkeypatch, scenario)


def test_containers_of_a_silent_engine_stay_listed_with_their_age(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeEngine, containers: Containers) -> None:
        await containers.rows()
        there.is_silent = True
        rows, _, _, (unread,) = await containers.rows()
        assert [row.name for row in rows] == ["box"] and containers.images.keys() == {"box"}
        assert not unread.is_absent and unread.age_ms is not None
        there.is_silent = False
        assert not (await containers.rows()).unread

    run_scenario(socket_folder, monkeypatch, scenario)


def test_container_that_has_ended_just_now_at_every_look_has_failed(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DockerApi, "is_libpod", True)

    async def scenario(there: FakeEngine, containers: Containers) -> None:
        there.policy, found = "always", []
        for there.restarts in (0, 40, 80):
            there.ends(3)
            found.append([row.name for row in await containers.failed()])
        assert found == [[], ["box"], ["box"]]

    run_scenario(socket_folder, monkeypatch, scenario)


def test_reading_another_engine_leaves_a_podman_exit_unsettled(socket_folder, monkeypatch):
    monkeypatch.setattr(DockerApi, "is_libpod", True)
    monkeypatch.setattr(container_exit_causes, "PODMAN_CLEANUP_MS", 600_000)

    async def scenario(podman, containers):
        podman.ends(1)
        await containers.failed()
        socket = socket_folder / "docker.sock"
        async with await asyncio.start_unix_server(FakeEngine().serve, socket):
            containers._engines[socket] = containers_module.Reading("docker", [])
            await containers._read(socket, DockerApi(socket))
        assert containers.unsettled == {"box"}

    run_scenario(socket_folder, monkeypatch, scenario)
