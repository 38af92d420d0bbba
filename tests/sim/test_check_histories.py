"""Histories of checks in a simulated mesh: who probes, and what aggregators say through deaths, splits and lost lines."""

import random
from typing import Any

import pytest
from msgspec.structs import replace

from agent.checks.probers import POOL
from agent.checks.reports import Runs
from agent.protocol.lists.checks import Fault, check_problems, uptime_of
from agent.protocol.lists.listing import Query
from agent.spec.spec_file import CheckSpec, Pause
from tests.sim.checks.world import World

HOME = {"nas": "192.168.1.2", "pi": "192.168.1.3", "tv": "192.168.1.4"}
SITES = {**HOME, "office": "10.7.0.2", "vps": "198.51.100.2"}
CALM_S = 45.0
"""Time after which every aggregator has to know the truth."""


def check(name: str, host: str, **keys: Any) -> CheckSpec:
    return CheckSpec(name=name, url=f"http://{host}/", **{"every": "4s", **keys})


def started(addresses: dict[str, str], *checks: CheckSpec, **names: dict[str, str]) -> World:
    """Returns a world that has run for a while. `names`: the /etc/hosts of some hosts."""
    world = World(addresses, checks)
    world.dns["shop.example"] = "203.0.113.1"
    for name, own in names.items():
        world.machines[name].names = own
    world.start()
    world.run(12)
    return world


def probers(world: World, name: str) -> set[str]:
    return {host for host, probed in world.probed if probed == name}


def test_probers_are_spread_over_networks_or_are_those_that_can_reach_the_target() -> None:
    world = started(
        SITES,
        check("public", "shop.example"),
        check("router", "192.168.1.1"),
        check("nowhere", "172.20.0.1", count=5),
        check("local", "wiki.lan"),
        check("unknown", "typo.example", count=5),
        check("chosen", "192.168.1.1", on="node=vps"),
        office={"wiki.lan": "10.7.0.9"},
    )
    assert {"office", "vps"} < probers(world, "public") and len(probers(world, "public")) == 3
    assert [probers(world, name) for name in ("router", "nowhere", "local", "unknown", "chosen")] == [
        *(set(HOME), set(SITES), {"office"}, set(SITES), {"vps"})
    ]
    assert world.rows()["unknown"].reason == "down from 5 of 5 hosts: no such name"
    world.kill("office")
    world.run(25)
    local = world.rows()["local"]
    assert (local.state, local.reason) == ("unknown", "the hosts that can reach it are offline")


def test_bar_has_a_state_from_its_first_moment() -> None:
    world, bars = started(HOME, check("shop", "shop.example")), {}
    world.statuses["203.0.113.1"] = 502
    world.run(20, lambda: bars.setdefault((row := world.rows()["shop"]).state, row.recent))
    assert bars["up"].endswith("u") and bars["down"].endswith("d")


def test_name_with_another_address_on_one_host_is_partial_and_says_so() -> None:
    world = started(HOME, check("shop", "shop.example"), nas={"shop.example": "192.168.1.9"})
    world.statuses["192.168.1.9"] = 404
    world.run(10)
    row = world.rows()["shop"]
    assert (row.state, row.reason) == (
        "partial",
        "only from nas: the name resolves differently there (192.168.1.9): 404",
    )


@pytest.mark.parametrize("has_proxies", [False, True])
@pytest.mark.slow_variants
def test_lost_line_is_reported_once_and_no_check_is_ever_down(has_proxies: bool) -> None:
    checks = check("fast", "shop.example", every="2s"), check("slow", "203.0.113.2", every="1h")
    world, states = started(HOME, *checks, check("router", "192.168.1.1")), set[str]()

    def note() -> None:
        states.update(
            row.state for aggregator in world.aggregators() for row in world.rows(aggregator).values()
        )

    world.has_proxies = has_proxies
    world.lost_lines.add("192.168.1")
    world.run(40, note)
    assert world.cut_off_hosts() == sorted(HOME)
    assert {name: row.state for name, row in world.rows().items()} == {
        "fast": "unknown",
        "slow": "unknown",
        "router": "up",
    }
    how = "502" if has_proxies else "no answer"
    assert (
        world.rows()["slow"].reason == f"the uplink of nas, pi, tv is down, or all public targets are: {how}"
    )
    world.lost_lines.clear()
    world.run(15, note)
    assert not world.cut_off_hosts() and {row.state for row in world.rows().values()} == {"up"}
    assert states.isdisjoint({"down", "partial"})


@pytest.mark.parametrize(
    ("addresses", "statuses"),
    [
        (HOME, (None, 200)),
        (HOME, (502, 200)),
        ({"nas": "192.168.1.2", "a": "198.51.100.2", "b": "192.0.2.2"}, (None, None)),
    ],
    ids=["no answer beside a good one", "an error beside a good one", "a public node answers"],
)
def test_failing_targets_are_not_taken_for_the_line(
    addresses: dict[str, str], statuses: tuple[int | None, ...]
) -> None:
    world = started(addresses, check("one", "203.0.113.1"), check("two", "203.0.113.2"))
    world.statuses = dict(zip(("203.0.113.1", "203.0.113.2"), statuses, strict=True))
    world.run(20)
    assert [row.state for row in world.rows().values()] == [
        "up" if each == 200 else "down" for each in statuses
    ]
    assert not world.cut_off_hosts()


def test_check_of_a_dead_host_is_never_down_without_naming_the_host_as_absent() -> None:
    world = started(
        HOME,
        check("files", "nas.lan", every="2s", timeout=0.1),
        **{n: {"nas.lan": HOME["nas"]} for n in HOME},
    )
    blamed = set[bool]()

    def note() -> None:
        rows = (world.rows(aggregator)["files"] for aggregator in world.aggregators())
        blamed.update(row.hosts[0].absent for row in rows if row.state == "down")

    world.statuses[HOME["nas"]] = None
    world.kill("nas")
    world.run(20, note)
    world.start("nas")
    world.run(25, note)
    node = world.aggregators()[1].node
    assert blamed == {True} and node is not None and node.outages.excused_checks(world.now) == ["files"]
    world.run(10)
    assert [(host.node, host.absent) for host in world.rows()["files"].hosts] == [("nas", False)]
    assert node.outages.excused_checks(world.now) == []


def test_failed_run_and_the_past_outlive_every_host_that_knew_them() -> None:
    world = World(SITES, [CheckSpec(name="backup", heartbeat="1d"), check("shop", "203.0.113.1")])
    world.statuses["203.0.113.1"] = 502
    world.start("nas")
    world.run(10)
    node = world.machines["nas"].node
    assert node is not None
    node.put_own_runs(
        "backup", Runs(ended_at_ms=world.now.ms, detail="exit status 1", lines=("disk full",)), world.now
    )
    world.statuses.clear()
    for old, new in (("nas", "pi"), ("pi", "vps")):
        world.start(new)
        world.run(10)
        world.kill(old)
    world.run(15)
    backup, shop = world.rows()["backup"], world.rows(query=Query(name="shop"))["shop"]
    assert (backup.state, backup.last_lines, backup.hosts[0].node) == ("down", ["disk full"], "nas")
    assert shop.history and [change.state for change in shop.history.changes] == ["down", "up"]
    assert shop.uptime and 0.6 < shop.uptime < 0.9


def test_host_whose_disk_has_missed_a_good_run_does_not_bring_the_failure_back() -> None:
    world = started(HOME, CheckSpec(name="backup", heartbeat="1d"))
    nas = world.machines["nas"]

    def report(runs: Runs) -> str:
        assert nas.node is not None
        nas.node.put_own_runs("backup", runs, world.now)
        nas.next_s = 0.0
        world.run(10)
        return world.rows(world.machines["pi"])["backup"].state

    assert report(Runs(ended_at_ms=world.now.ms)) == "down"
    world.kill("nas")
    full_disk = nas.disk
    world.start("nas")
    assert report(Runs(ended_at_ms=world.now.ms, good_at_ms=world.now.ms, ok=True)) == "up"
    world.kill("nas")
    nas.disk = full_disk
    world.start("nas")
    world.run(20)
    assert {world.rows(aggregator)["backup"].state for aggregator in world.aggregators()} == {"up"}
    assert report(Runs(ended_at_ms=world.now.ms - 86_400_000)) == "down"  # its clock was set back


@pytest.mark.parametrize("address", ["192.168.1.1", "203.0.113.1"])
@pytest.mark.parametrize("failures", [1, 5])
@pytest.mark.slow_variants
def test_check_is_down_after_its_number_of_failures(failures: int, address: str) -> None:
    world = started(
        HOME, check("shop", address, every="10s", failures=failures), check("other", "203.0.113.2")
    )
    world.run(20 - world.now_s % 10 + 5)  # between two probes
    world.statuses[address], states = 502, []
    world.run(70, lambda: states.append(world.rows()["shop"].state))
    assert states[-1] == "down" and failures - 1 <= states.index("down") / 20 <= failures + 0.5


def test_check_that_has_never_worked_is_not_up_before_its_failures_count() -> None:
    world, states = World(HOME, [check("shop", "192.168.1.1", failures=6)]), set()
    world.statuses["192.168.1.1"] = 502
    world.start()
    world.run(45, lambda: states.add(world.rows()["shop"].state))
    assert states == {"pending", "down"}


@pytest.mark.parametrize("failures", [1, 5])
@pytest.mark.slow_variants
def test_lost_line_makes_no_check_down_whatever_its_failures(failures: int) -> None:
    world, states = (
        started(HOME, *(check(f"c{at}", f"203.0.113.{at}", failures=failures) for at in (1, 2))),
        set(),
    )
    world.lost_lines.add("192.168.1")
    world.run(60, lambda: states.update(row.state for row in world.rows().values()))
    assert world.cut_off_hosts() == sorted(HOME)
    world.lost_lines.clear()
    world.run(30, lambda: states.update(row.state for row in world.rows().values()))
    assert "down" not in states and {row.state for row in world.rows().values()} == {"up"}


def test_pause_shows_the_state_and_does_not_count_for_uptime() -> None:
    pause = Pause(schedule="18 9 * * *", for_="2m", timezone="Europe/Berlin")  # 68 s after `started`
    world = started(HOME, check("shop", "192.168.1.1", pause=pause))
    world.run(67)
    assert not world.rows()["shop"].paused
    world.statuses["192.168.1.1"] = 502
    world.run(100)
    assert (world.rows()["shop"].state, world.rows()["shop"].paused) == ("down", True)
    world.statuses.clear()
    world.run(22)
    assert (world.rows()["shop"].paused, world.rows()["shop"].uptime) == (False, 1.0)
    today = world.rows(query=Query(name="shop", since_ms=0))["shop"].history.days[-1]
    assert today.down_ms == 0 and 60_000 < today.monitored_ms < 82_000


@pytest.mark.parametrize("change", [{"heartbeat": "15 8 * * *"}, {"timezone": "Asia/Dubai"}])
def test_moved_job_stays_up_also_for_aggregators_that_restart_or_come_later(change: dict[str, str]) -> None:
    job = CheckSpec(name="backup", heartbeat="15 7,12 * * *", timezone="UTC", grace="5s")  # it is 08:16 there
    world, states = World(HOME, [job]), set()
    world.start("nas")
    world.run(10)
    node, ended_ms = world.machines["nas"].node, world.now.ms - 3_600_000
    assert node is not None
    node.put_own_runs("backup", Runs(ended_at_ms=ended_ms, good_at_ms=ended_ms, ok=True), world.now)
    assert world.rows()["backup"].state == "up"
    world.checks = [replace(job, **change)]
    node.set_checks(world.checks, world.now)
    world.kill("nas")
    world.start()
    world.run(
        30,
        lambda: states.update(world.rows(aggregator)["backup"].state for aggregator in world.aggregators()),
    )
    assert "down" not in states and world.rows()["backup"].state == "up"


def test_reports_for_a_token_count_together_whichever_hosts_take_them() -> None:
    world = started(HOME, CheckSpec(name="backup", heartbeat="5s", grace="1s", token="t"))
    ms = world.now.ms
    taken = Runs(ended_at_ms=ms - 9), Runs(ended_at_ms=ms, good_at_ms=ms, ok=True), Runs(started_at_ms=ms + 1)
    for machine, runs in zip(world.running(), taken, strict=True):
        assert machine.node is not None
        machine.node.put_own_runs("backup", runs, world.now)
        machine.next_s = 0.0
    world.run(10)
    row = world.rows()["backup"]
    assert (row.state, row.hosts, [each.ok for each in row.results]) == ("down", [], [True])
    assert str(row.reason).startswith("the run of ")


def test_only_checks_that_get_no_connection_name_the_others_of_their_address() -> None:
    world = started(HOME, check("a", "192.168.1.1"), check("b", "192.168.1.1"), check("c", "192.168.1.9"))
    world.statuses |= {"192.168.1.1": None, "192.168.1.9": 502}
    world.run(30)
    closed = Fault("connect", "192.168.1.1:80", "", ["a", "b"], 2)
    assert [(row.state, row.fault) for row in world.rows().values()] == [("down", closed)] * 2 + [
        ("down", None)
    ]


def play(seed: int) -> None:
    """Plays random faults. No aggregator may ever contradict what has been true of a target for a while."""
    rng = random.Random(seed)
    addresses = [f"203.0.113.{number}" for number in range(1, 5)]
    checks = [
        check(address, address, count=5 if at < 2 else rng.choice((1, 3)))
        for at, address in enumerate(addresses)
    ]
    checks.append(
        check("203.0.113.9", "203.0.113.9", count=5)
    )  # it never fails, so only a lost line fails all
    world, changed_s, log = World(SITES, checks, seed), {each.name: 0.0 for each in checks}, []
    world.loss, world.has_proxies = rng.choice((0.0, 0.1)), seed % 2 == 1
    brief = Query(brief=True)

    spec_rng = random.Random(f"specs {seed}")
    mode_rng = random.Random(f"modes {seed}")
    for machine in world.machines.values():
        machine.is_read_only = mode_rng.random() < 0.5

    def apply_spec() -> None:
        """Applies a spec that only reorders the checks."""
        reordered = spec_rng.sample(checks, len(checks))
        for machine in world.running():
            machine.node.set_checks(reordered, world.now)

    def watch() -> None:
        if spec_rng.random() < 0.01:
            apply_spec()
        for aggregator in world.aggregators() if world.now_s % 2 == 0 else ():
            for name, row in world.rows(aggregator, brief).items():
                wrong = ("up", "partial") if name in world.statuses else ("down",)
                is_lasting = world.now_s - changed_s[name] > 25
                assert not (is_lasting and row.state in wrong), (seed, log, world.now_s, aggregator.name, row)

    world.start()
    world.run(10)
    for _ in range(8):
        host, address = rng.choice(list(SITES)), rng.choice(addresses)
        match fault := rng.choice(("host", "host", "target", "line", "split")):
            case "host" if world.machines[host].node is None:
                world.machines[host].is_read_only = mode_rng.random() < 0.5
                world.start(host)
            case "host" if len(world.running()) > 1:
                world.kill(host)
            case "target":
                changed_s[address] = world.now_s
                if world.statuses.pop(address, None) is None:
                    world.statuses[address] = 502
            case "line":
                world.lost_lines ^= {world.machines[host].site}
            case "split":
                world.split_off = set() if world.split_off else set(rng.sample(list(SITES), 2))
        log.append((world.now_s, fault, host, address))
        world.run(rng.choice((1, 4, 10, 30)), watch)
    world.lost_lines, world.split_off, world.loss = set(), set(), 0.0
    world.run(CALM_S, watch)
    assert len(world.aggregators()) == min(3, len(world.running())), (seed, log)
    for aggregator in world.aggregators():
        assert not world.cut_off_hosts(aggregator), (seed, log)
        for each in checks:
            row = world.rows(aggregator)[each.name]
            assert row.state == ("down" if each.name in world.statuses else "up"), (seed, log, row)
            assert len(row.results) == min(each.count or 0, len(world.running())), (seed, log, row)
    for name in (name for name, at_s in changed_s.items() if not at_s):  # the targets that never failed
        assert name not in {event.subject for event in world.check_events}, (seed, log)
        assert uptime_of(world.rows(query=Query(name=name, since_ms=0))[name].history.days) == 1, (seed, log)


@pytest.mark.parametrize("seed", range(4))
def test_verdicts_are_true_through_deaths_splits_and_lost_lines(seed: int) -> None:
    play(seed)


def test_uplink_that_returns_for_a_second_makes_no_check_down() -> None:
    play(1850369465)


@pytest.mark.soak
def test_verdicts_are_true_in_many_more_histories(rng: random.Random) -> None:
    for _ in range(300):
        play(rng.getrandbits(32))


@pytest.mark.slow
def test_large_mesh_keeps_three_probers_and_its_other_hosts_talk_only_to_aggregators() -> None:
    addresses = {f"h{n}": f"192.168.1.{n + 2}" for n in range(POOL + 8)}
    world = World(addresses, [check("shop", "shop.example"), check("router", "192.168.1.1")])
    world.dns["shop.example"] = "203.0.113.1"
    receivers: dict[str, set[str]] = {name: set() for name in addresses}
    send = world._send
    world._send = lambda me, to, *news: (receivers[me.name].add(to.name), send(me, to, *news))  # type: ignore[method-assign]
    world.start()
    world.run(2)
    assert 0 < sum(map(bool, receivers.values())) < POOL, "the hosts take turns"
    world.run(8)
    aggregators = {machine.name for machine in world.aggregators()}
    assert sum(set() < names <= aggregators for names in receivers.values()) == 8
    for name in probers(world, "shop") | probers(world, "router"):
        world.kill(name)
    world.run(20)
    world.probed.clear()
    world.run(5)
    assert [(len(probers(world, name)), row.state) for name, row in world.rows().items()] == [(3, "up")] * 2


def down_from_two(addresses: dict[str, str]) -> tuple[World, list[str]]:
    """Returns a world in which two of the three probers fail, and these two."""
    world = started(addresses, check("shop", "shop.example"))
    failing = sorted(probers(world, "shop"))[:2]
    for name in failing:
        world.machines[name].names = {"shop.example": "203.0.113.9"}
    world.statuses["203.0.113.9"] = 502
    world.run(20)
    assert world.rows()["shop"].state == "down"
    return world, failing


def would_end(world: World) -> list[bool]:
    """Returns for each aggregator if its row is evidence for the end of the alert."""
    troubles = (next(check_problems(world.rows(aggregator)["shop"])) for aggregator in world.aggregators())
    return [each.is_current and each.state != "down" for each in troubles]


@pytest.mark.parametrize(("addresses", "dying"), [(HOME, 1), (HOME, 2), (SITES, 1)])
def test_loss_and_return_of_hosts_that_fail_ends_no_alert(addresses: dict[str, str], dying: int) -> None:
    (world, failing), ends = down_from_two(addresses), []
    for name in failing[:dying]:
        world.kill(name)
    world.run(CALM_S, lambda: ends.extend(would_end(world)))
    row = world.rows()["shop"]
    assert row.state != "down" and row.in_doubt
    assert row.reason.endswith(f"no new result from {', '.join(failing[:dying])}, where it last failed")

    for aggregator in world.aggregators():
        world.kill(aggregator.name)
        world.start(aggregator.name)
        world.run(20, lambda: ends.extend(would_end(world)))
    world.start(*failing[:dying])
    world.run(CALM_S, lambda: ends.extend(would_end(world)))
    assert world.rows()["shop"].state == "down" and ends and not any(ends)


def test_good_probe_by_a_host_that_failed_ends_the_alert_while_another_is_away() -> None:
    world, failing = down_from_two(HOME)
    world.kill(failing[0])
    world.run(CALM_S)
    world.statuses.clear()
    world.run(10)
    assert set(would_end(world)) == {True} and world.rows()["shop"].reason is None


@pytest.mark.parametrize("change", ["forget", "on"])
def test_host_that_failed_is_not_awaited_once_it_is_forgotten_or_on_has_changed(change: str) -> None:
    world, failing = down_from_two(HOME)
    world.kill(failing[0])
    world.run(CALM_S)
    assert set(would_end(world)) == {False}
    if change == "forget":
        del world.machines[failing[0]]
    else:
        for machine in world.running():
            machine.node.set_checks([check("shop", "shop.example", on="node=nas,pi,tv")], world.now)
    world.run(CALM_S)
    assert set(would_end(world)) == {True}
    assert next(check_problems(world.rows()["shop"])).end[0] == "shop is still partly down"


def test_hosts_that_take_over_and_all_succeed_end_the_alert() -> None:
    world, failing = down_from_two(SITES)
    for name in failing:
        world.kill(name)
    world.run(CALM_S)
    assert set(would_end(world)) == {True}


def test_host_that_recovered_while_the_check_stayed_down_is_no_evidence_later() -> None:
    world, failing = down_from_two(HOME)
    world.statuses["203.0.113.1"] = 502
    world.run(20)
    del world.statuses["203.0.113.1"]
    world.run(20)
    world.kill(failing[0])
    world.run(CALM_S)
    assert world.rows()["shop"].state == "partial" and set(would_end(world)) == {False}
