"""Plays hours in the life of a host's services, and checks which of them raise `service failed`."""

import asyncio
import time

import pytest

from agent.alerts.evaluate.view_rows import FIRST_CHECKS_S
from agent.host.services.containers import container_exit_causes
from agent.host.services.systemd.systemd_services import SystemdServices
from agent.host.services.systemd.unit_ends import monotonic_us
from agent.host.services.systemd.unit_sweep import REVISITS_MAX
from discovery.errors import Unreachable
from tests.agent.host.services.fake_engine import container_engine, now
from tests.agent.host.services.simulated_systemd import SimulatedSystemd
from tests.drills.bounds import FOR_S, MARGIN_S

APP = "app.service"
JOB = "backup.service"
HOUR_S = 3600
NEVER = "0001-01-01T00:00:00Z"
ALERT_S = FOR_S["service failed"] + MARGIN_S


@pytest.fixture
def host(monkeypatch, clock):
    return SimulatedSystemd(monkeypatch, clock)


def play(host, scenario):
    async def with_agent():
        async with host.agent():
            await scenario()

    asyncio.run(with_agent())


def alerted(host):
    return [name for name, _ in host.alerts]


# --- floods


@pytest.mark.slow_variants
@pytest.mark.parametrize(("count", "is_expected"), [(50, False), (500, False), (500, True)])
def test_flood_on_a_slow_host_alerts_in_time_and_costs_work_in_proportion(host, count, is_expected):
    names = [f"worker@{number}.service" for number in range(count)]
    for name in names:
        host.install(name)
        host.start(name)
    host.clock.advance(HOUR_S if is_expected else 0)

    async def scenario():
        await asyncio.sleep(20)
        host.call_s, host.journalctl_s = 0.002, 0.3
        host.work.clear()
        for name in names:
            host.exit(name, 2)
        await asyncio.sleep(ALERT_S)
        assert sorted(alerted(host)) == sorted(names)

        await asyncio.sleep(2 * count)
        assert {row.reason for row in host.failing.values()} == {"exit status 2: error: no database"}
        assert len(host.alerts) == count and host.failed.unwatched() == []
        assert host.work["journalctl"] < 3 * count + 20
        assert host.work["calls"] < 400 * count

        host.work.clear()
        await asyncio.sleep(10)
        assert host.work["calls"] < 60 * REVISITS_MAX

    play(host, scenario)


def test_flood_on_an_overloaded_host_has_its_true_age_and_can_be_resolved(host):
    names = [f"worker@{number}.service" for number in range(100)]
    for name in names:
        host.install(name)
        host.start(name)

    async def scenario():
        await asyncio.sleep(20)
        host.call_s = 0.01
        for name in names:
            host.exit(name, 2)
        failed_s = time.monotonic()
        rows = await host.services.failed_units()
        age_s = max(row.since_ms or 0 for row in rows) / 1000
        assert age_s == pytest.approx(time.monotonic() - failed_s, abs=1)

        for name in names:
            host.units[name] |= {"ActiveState": "inactive", "SubState": "dead"}
        del host.units[names[-1]]  # systemd has unloaded it
        report = await host.services.observe(True, names, usage=False)  # the notifier's request
        assert [(row.state, row.ago_ms) for row in report.rows] == [("stopped", None)] * len(names)

    play(host, scenario)


@pytest.mark.slow
def test_many_services_that_exit_uncleanly_at_their_stop_raise_no_alert(host):
    names = [f"java@{number}.service" for number in range(200)]
    for name in names:
        host.install(name)
        host.start(name)

    async def scenario():
        await asyncio.sleep(20)
        host.call_s, host.journalctl_s = 0.001, 0.3
        for name in names:
            host.stop(name, 143)
        await asyncio.sleep(300)
        assert (host.alerts, host.failing) == ([], {})

    play(host, scenario)


def test_query_that_succeeds_hides_no_failure_of_the_poll(host, monkeypatch):
    async def time_out(*args, **options):
        raise Unreachable("systemd: no answer")

    async def scenario():
        await asyncio.sleep(20)
        await host.services.states()
        assert [gap.source for gap in host.failed.unwatched()] == ["systemd"]

    monkeypatch.setattr(SystemdServices, "_list_failed", time_out)
    play(host, scenario)


# --- repeated crashes


@pytest.mark.parametrize(
    ("every_s", "end", "alerts"),
    [
        (180, {"status": 2}, True),
        (1500, {"status": 2}, True),
        (2, {"signal": 9}, True),
        (2, {"status": 2}, False),  # failed starts
        (1900, {"status": 2}, False),
        (180, {"status": 0}, False),
    ],
    ids=str,
)
@pytest.mark.slow_variants
def test_unit_that_crashes_three_times_within_an_hour_alerts_until_it_stays_up(host, every_s, end, alerts):
    host.install(APP)
    host.start(APP)

    async def scenario():
        for _ in range(3):
            await asyncio.sleep(every_s)
            assert host.alerts == []
            host.exit(APP, **end)
            host.restart_automatically(APP)
        await asyncio.sleep(ALERT_S)
        assert [reason.partition(":")[0] for _, reason in host.alerts] == [
            "crashed 3 times within an hour"
        ] * alerts
        await asyncio.sleep(max(60, 2 * every_s) if alerts else 0)
        assert host.failing == {}

    play(host, scenario)


@pytest.mark.parametrize("cure", ["stop", "start"])
@pytest.mark.parametrize("adopted", [{}, {("unit", APP): "app"}])
@pytest.mark.slow_variants
def test_steady_crashes_raise_one_alert_that_an_operator_can_end(host, cure, adopted):
    host.install(APP)
    host.start(APP)
    host.adopted = adopted

    async def scenario():
        for _ in range(6):
            host.exit(APP, 2)
            host.restart_automatically(APP)
            await asyncio.sleep(180)
        assert alerted(host) == [APP]
        assert host.failing[APP].wanted_as == adopted.get(("unit", APP))
        getattr(host, cure)(APP)
        await asyncio.sleep(20)
        assert host.failing == {}

    play(host, scenario)


@pytest.mark.parametrize("journalctl_s", [0.01, 4])
@pytest.mark.slow_variants
def test_restarted_agent_still_counts_the_crashes_of_a_unit(host, journalctl_s):
    host.install(APP)
    host.start(APP)
    host.journalctl_s = journalctl_s
    for _ in range(3):
        host.clock.advance(600)
        host.exit(APP, 2)
        host.restart_automatically(APP)
    host.clock.advance(300)
    play(host, lambda: asyncio.sleep(FIRST_CHECKS_S))
    assert host.failing[APP].reason.startswith("crashed 3 times")


# --- timers


@pytest.mark.parametrize(
    ("schedule", "works_s", "hung_after_s"),
    [
        ({"calendar": "*-*-* *:*:00"}, 0, 180),
        ({"calendar": "*-*-* *:00/5:00"}, 0, 600),
        ({"calendar": "*-*-* *:*:00"}, 900, 1080),
        ({"OnUnitActiveUSec": 200}, 0, 400),
        ({"OnUnitInactiveUSec": 200}, 0, 400),
    ],
    ids=str,
)
@pytest.mark.slow_variants
def test_idle_job_that_has_blocked_two_runs_alerts_until_it_ends(host, schedule, works_s, hung_after_s):
    host.install_job(JOB, **schedule)

    async def scenario():
        await asyncio.sleep(300 - time.time() % 300)
        host.start(JOB)
        await host.work_for(JOB, works_s)
        await asyncio.sleep(hung_after_s - works_s - 5)
        assert host.failing == {}
        await asyncio.sleep(ALERT_S + 5)
        assert alerted(host) == [JOB] and "no CPU or I/O" in host.failing[JOB].reason
        await host.work_for(JOB, 60)
        assert list(host.failing) == [JOB]
        host.exit(JOB)
        await asyncio.sleep(20)
        assert host.failing == {}

    play(host, scenario)


def test_hung_job_and_stopped_timer_keep_their_alerts_when_the_agent_restarts(host):
    host.install_job(JOB, "*-*-* *:*:00")
    host.install_job("dump.service", "*-*-* 03:00:00")
    host.units["dump.timer"] |= {"ActiveState": "inactive", "SubState": "dead"}
    play(host, lambda: asyncio.sleep(20))
    host.clock.advance(24 * HOUR_S)
    host.start(JOB)
    play(host, lambda: asyncio.sleep(175 + ALERT_S))
    play(host, lambda: asyncio.sleep(ALERT_S))
    assert alerted(host) == ["dump.timer", JOB]
    assert host.failing.keys() == {"dump.timer", JOB}


def test_job_that_waits_for_another_unit_hangs_too(host):
    host.install_job(JOB, "*-*-* *:*:00")
    host.units[JOB]["Job"] = [7, "/"]
    host.units["backup.timer"] |= {"SubState": "running", "StateChangeTimestampMonotonic": monotonic_us()}
    play(host, lambda: asyncio.sleep(175 + ALERT_S))
    assert alerted(host) == [JOB]


def test_busy_job_alerts_after_a_day(host):
    host.install_job(JOB, "Sun *-*-* 03:00:00")
    host.start(JOB)
    host.clock.advance(24 * HOUR_S - 100)

    async def scenario():
        await host.work_for(JOB, 90)
        assert host.failing == {}
        await host.work_for(JOB, ALERT_S)
        assert alerted(host) == [JOB]

    play(host, scenario)


def test_enabled_timer_that_stays_stopped_for_a_day_alerts_until_it_is_disabled(host):
    host.install_job(JOB, "*-*-* 03:00:00")
    host.units["backup.timer"] |= {"ActiveState": "inactive", "SubState": "dead"}

    async def scenario():
        await asyncio.sleep(200)
        assert host.failing == {}
        host.clock.advance(24 * HOUR_S)
        await asyncio.sleep(ALERT_S)
        assert alerted(host) == ["backup.timer"]
        host.units["backup.timer"]["UnitFileState"] = "disabled"
        await asyncio.sleep(20)
        assert host.failing == {}

    play(host, scenario)


@pytest.mark.parametrize("is_dependency_back", [True, False])
def test_service_that_stopped_with_a_dependency_alerts_after_an_hour_if_that_runs_again(
    host, is_dependency_back
):
    host.install("db.service")
    host.install(APP, Requires=["db.service"])
    host.start("db.service")
    host.start(APP)
    host.clock.advance(HOUR_S)

    async def scenario():
        await asyncio.sleep(20)
        host.stop(APP)
        host.stop("db.service")
        await asyncio.sleep(20)
        if is_dependency_back:
            host.start("db.service")
        await asyncio.sleep(400)
        assert host.failing == {}
        host.clock.advance(HOUR_S)
        await asyncio.sleep(2 * ALERT_S)
        assert alerted(host) == list(host.failing) == [APP] * is_dependency_back

    play(host, scenario)


# --- a quiet host

STOCK_SERVICES = ["ssh", "cron", "rsyslog", "containerd", "docker", "nginx"]
STOCK_JOBS = {
    # name: (schedule, seconds between runs, seconds of waiting without CPU use, seconds of work)
    "apt-daily": ("*-*-* 06,18:00:00", 12 * HOUR_S, 600, 60),
    "apt-daily-upgrade": ("*-*-* 06:00:00", 24 * HOUR_S, HOUR_S, 600),
    "certbot": ("*-*-* 00,12:00:00", 12 * HOUR_S, 480, 10),
    "man-db": ("*-*-* 00:00:00", 24 * HOUR_S, 0, 300),
    "logrotate": ("*-*-* 00:00:00", 24 * HOUR_S, 0, 10),
    "fstrim": ("Mon *-*-* 00:00:00", 24 * HOUR_S, 1200, 10),
    "e2scrub_all": ("Sun *-*-* 03:10:00", 24 * HOUR_S, 300, 1800),
    "dpkg-db-backup": ("*-*-* 00:00:00", 24 * HOUR_S, 0, 0),
    "anacron": ("*-*-* 07..23:30:00", HOUR_S, 900, 60),  # sleeps before its daily, weekly and monthly jobs
    "phpsessionclean": ("*-*-* *:09,39:00", 1800, 0, 0),
}


async def run_job(host, rng, name):
    _, every_s, waits_s, works_s = STOCK_JOBS[name]
    await asyncio.sleep(rng.uniform(0, min(every_s, 8 * HOUR_S)))
    while True:
        host.start(f"{name}.service")
        await asyncio.sleep(waits_s)
        await host.work_for(f"{name}.service", works_s)
        host.exit(f"{name}.service")
        await asyncio.sleep(every_s - waits_s - works_s)


async def recycle(host, name, every_s):
    """Runs a worker that exits by design, and that systemd restarts."""
    while True:
        await asyncio.sleep(every_s)
        host.exit(name)
        host.restart_automatically(name)


async def start_docker(host, engine):
    """Starts Docker and a container that gives up four times before its database is ready."""
    host.start("docker.service")
    for engine.restarts in range(4):
        engine.starts()
        await asyncio.sleep(1)
        engine.ends(1)
        await asyncio.sleep(0.1 * 2**engine.restarts)
    engine.restarts += 1
    engine.starts()


async def stop_docker(host, engine):
    await engine.carry_out("stop")
    host.stop("docker.service")


async def update_container(engine):
    """Replaces the container as `docker compose up` does, which starts it once its dependencies are healthy."""
    await engine.carry_out("stop")
    engine.restarts, engine.created = 0, now()
    engine.state |= {"Status": "created", "ExitCode": 0, "StartedAt": NEVER, "FinishedAt": NEVER}
    await asyncio.sleep(120)
    engine.starts()


async def install_patches(host, engine):
    await stop_docker(host, engine)
    for name in ("ssh.service", "nginx.service", "rsyslog.service"):
        host.stop(name)
        await asyncio.sleep(15)
        host.start(name)
    await start_docker(host, engine)


@pytest.mark.slow
def test_day_of_stock_debian_with_docker_patches_and_reboots_raises_no_alert(
    host, rng, socket_folder, monkeypatch
):
    services = [f"{name}.service" for name in (*STOCK_SERVICES, "queue-worker")]
    for name in services:
        host.install(name)
    for name, (schedule, *_) in STOCK_JOBS.items():
        host.install_job(f"{name}.service", schedule)
    monkeypatch.setattr(container_exit_causes, "EVENTS_TIMEOUT_S", 30)

    async def one_boot(engine):
        host.boot()
        for name in services:
            host.start(name)
        async with host.agent(), asyncio.TaskGroup() as group:
            await start_docker(host, engine)
            work = [run_job(host, rng, name) for name in STOCK_JOBS]
            tasks = [group.create_task(each) for each in (*work, recycle(host, "queue-worker.service", 900))]
            await asyncio.sleep(4 * HOUR_S)
            await update_container(engine)
            await asyncio.sleep(7 * HOUR_S)
            await install_patches(host, engine)
            await asyncio.sleep(HOUR_S)
            assert host.failed.unwatched() == []
            assert [row.name for row in await host.services.active() if row.kind == "container"] == ["box"]
            for task in tasks:
                task.cancel()
            host.manager["SystemState"] = "stopping"
            await stop_docker(host, engine)
            for name in [name for name, unit in host.units.items() if unit["MainPID"] and ".service" in name]:
                host.stop(name)
            await asyncio.sleep(20)

    async def scenario():
        async with container_engine(socket_folder, monkeypatch, None) as engine:
            engine.policy = "unless-stopped"
            for _ in range(2):
                await one_boot(engine)
                await asyncio.sleep(60)

    asyncio.run(scenario())
    assert host.alerts == []
