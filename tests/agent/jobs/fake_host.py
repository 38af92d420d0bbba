"""A host with a real JobManager, whose commands, daemons and health gate are fakes that log each call."""

import asyncio
import contextlib
import shutil
from contextvars import ContextVar
from pathlib import Path
from types import SimpleNamespace as Fake

import msgspec

from agent.exec.remote_command import CommandExit
from agent.images.update import main as image_main
from agent.jobs.gate_conditions import UnmetCondition
from agent.jobs.job_manager import JobManager
from agent.patches.package_state import Package, Plan, StaleUnits
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.member import Member
from tests.agent.images.update.model_engine import PowerCut

CURRENT: ContextVar[FakeHost] = ContextVar("host")
"""The host to which the running task belongs."""
NGINX = Package("nginx", "1", "2", False)


def exited(status, *, timed_out=False, monitor_error=""):
    return CommandExit(status, timed_out, 0, monitor_error)


class FakeCommand:
    """Replaces RemoteCommand. Like the real one, it survives its agent and is found by its folder."""

    def __init__(self, host, folder, name, argv, timeout_s):
        self.folder = folder
        self.argv = list(argv)
        self.timeout_s = timeout_s
        self.ending = None
        self._ended = asyncio.Event()
        host.mesh.loop.call_later(host.durations.get(name, 1), self._end, host.endings.get(name, exited(0)))

    @classmethod
    async def start(cls, folder, record, argv, variables, timeout_s=None):
        host = CURRENT.get()
        plan_file = next((Path(word[7:]) for word in argv if word.startswith("--plan=")), None)
        name = argv[4] if plan_file else argv[0]
        if image_main.__name__ in argv:
            name = f"images {argv[4]}"
            try:
                host.endings[name] = exited(image_main.run_step(argv[4], Path(argv[5])))
            except PowerCut:
                host.endings[name] = exited(None)
        host.note(name)
        folder.mkdir()
        (folder / "name").write_text(name)
        plan = host.plans.get(name, host.plan)
        if plan_file:
            plan_file.write_bytes(msgspec.json.encode(plan))
        command = cls(host, folder, name, argv, timeout_s)
        command.record = record
        command.variables = variables
        host.commands[name] = command
        return command

    @staticmethod
    def find(folder):
        return CURRENT.get().commands[(folder / "name").read_text()] if folder.exists() else None

    def _end(self, ending):
        self.ending = self.ending or ending
        self._ended.set()

    def terminate(self):
        self._end(exited(143))

    def delete(self):
        shutil.rmtree(self.folder)

    async def wait(self):
        await self._ended.wait()
        return self.ending


class FakeHealth:
    """Replaces HealthGate. Each method returns `host.answers[NAME]`, and keeps its arguments in `host.asked[NAME]`."""

    def __init__(self, host):
        self._host = host

    async def record_baseline(self, state, batch):
        unmet = await self._host.ask("baseline", list(batch))
        if not unmet:
            state.services = ["unit:nginx.service"]
            state.daemons = dict.fromkeys(self._host.daemons, 0)
        return unmet

    async def unmet_locally(self, state, settle_ms):
        return await self._host.ask("services", settle_ms) or await self.broken(state.services or ())

    async def unmet_since_turn(self, state, settle_ms):
        return await self.unmet_locally(state, settle_ms)

    async def unmet(self, state, settle_ms, batch):
        return await self._host.ask("daemons", settle_ms, list(batch))

    async def failing_checks(self, state):
        return await self._host.ask("checks")

    async def unmet_on_done_hosts(self, job_id, hosts):
        return await self._host.ask("earlier", job_id, list(hosts))

    async def restore_manual_services(self, state, wait):
        pass

    async def stopped_manual_services(self, state):
        return self._host.answers.get("gone", [])

    async def problems_elsewhere(self, names):
        return [text for text in self._host.answers.get("elsewhere", []) if text.split()[0] in names]

    def require(self, state, key, *, must_be_healthy):
        state.services.append(key)

    def alert_names(self, names):
        return names

    async def broken(self, keys):
        """Containers with the version `bad` crash."""
        versions = self._host.containers.versions() if self._host.containers else {}
        bad = [name for name, version in versions.items() if version == "bad" and f"container:{name}" in keys]
        return [UnmetCondition(name, "crashing") for name in bad]

    async def log_of_broken(self, keys):
        return ["FATAL"]

    async def read_running_units(self, units):
        for name in ("nginx.service", "adopted.service", *self._host.units):
            units[name] = Fake(reload_failed=name in self._host.failed_reloads)
        return []

    def adopted_units(self):
        return ["adopted.service"]


class FakeHost:
    def __init__(self, mesh, record, folder):
        self.mesh = mesh
        self.name = record.name
        self.id = id_text(record.id)
        self.member = Member(record, None, State.ALIVE, 0, 0, 0)

        # What a test arranges, by the name of the step in `log`.
        self.errors = {}
        self.endings = {}
        self.durations = {}
        self.answers = {}
        self.plans = {}
        self.plan = Plan(packages=[NGINX])
        self.stale = StaleUnits({"nginx.service": 7}, ["nginx.service"])
        self.unit_states = {}
        self.blockers = {"managers": [], "inhibitors": [], "tasks": []}
        self.reboot_reason = None
        self.reboot_result = (0, "")
        self.goes_down = True
        self.boot_s = 5
        self.daemons = []
        self.adopted_daemons = set()
        self.overlapping = []
        self.unreplaced = set()
        """Daemons with `count = 1` that have no healthy replacement."""
        self.running_elsewhere = set()
        self.units = []
        self.failed_reloads = set()
        self.cluster_outputs = {}
        """What `ceph` and `pvecm` print."""
        self.planned = {}
        self.containers = None
        self.health = FakeHealth(self)

        # What a test observes.
        self.log = []
        self.asked = {}
        self.commands = {}
        self.programs = []
        self.admin_ops = []
        self.journal = []
        self.events = []
        self.kept_output = []
        self.boots = 0

        self.life = Fake(joined=True, state=State.ALIVE, drain=None, maintenance=Fake(state="active"))
        self.context = Fake(
            id=record.id,
            name=self.name,
            mesh="lab",
            start_ms=0,
            folder=Fake(path=folder),
            settings=Fake(max_role="admin", restriction="", reboot_command=("fake-reboot",)),
            host_settings=Fake(current=Fake(back_within=180_000, back_within_s=180)),
            journal=Fake(append=lambda kind, body, at_ms: self.journal.append(body)),
            events=Fake(emit=lambda kind, **fields: self.events.append((kind, fields))),
        )
        self.manager = None

    @contextlib.contextmanager
    def as_current(self):
        token = CURRENT.set(self)
        try:
            yield
        finally:
            CURRENT.reset(token)

    def set_record(self, **fields):
        self.member.record = msgspec.structs.replace(self.member.record, **fields)
        self.member.state = self.member.record.state

    def set_back_within(self, ms):
        self.context.host_settings.current = Fake(back_within=ms, back_within_s=ms and ms / 1000)

    @property
    def result(self):
        """This host's row in the newest job."""
        return next(row for row in self.mesh.row["hosts"] if row["node"] == self.name)

    @property
    def outcome(self):
        return self.result["stage"], self.result["result"], self.result["reason"]

    # --- the agent

    async def start(self):
        mesh = self.mesh
        self.member.state = self.member.record.state
        others = {host.member.id: host.member for host in mesh.hosts if host is not self}
        self.swim = Fake(local=self.member, members=others)
        engine = Fake(
            loop=Fake(
                life=self.life, state=Fake(daemons=self.daemons, overlaps=self.overlapping.__contains__)
            ),
            daemons=Fake(names=lambda: self.daemons),
            adoption=Fake(running=self.adopted_daemons),
            apply_admin_op=self._apply_admin_op,
        )
        assignments = Fake(
            moving_singles=lambda names: [Fake(name=name) for name in names if name in self.unreplaced],
            reclaim=lambda names: self.note("reclaim"),
            claimed_elsewhere=lambda names: set(),
            overlap=Fake(unreplaced=self._unreplaced, running_elsewhere=self._running_elsewhere),
        )
        router = Fake(call=mesh.call_method)
        fanout = Fake(inventory=mesh.inventory)
        self.manager = JobManager(
            self.context,
            self.swim,
            router,
            fanout,
            engine,
            assignments,
            mesh.chains,
            lambda: self.health,
            mesh.name_of,
        )
        with self.as_current():
            self.manager.begin()
            self.manager.apply_spec(mesh.chains.spec)

    async def stop(self, *, is_clean=True):
        manager = self.manager
        self.manager = None
        self.member.state = State.DEAD
        if manager is not None:
            if is_clean:
                await manager.note_stop()
            await manager.close()

    def restart_agent(self, *, is_clean=True):
        self.mesh.complete(self.stop(is_clean=is_clean))
        self.mesh.complete(self.start())

    async def _reboot(self):
        await self.stop()
        await asyncio.sleep(self.boot_s)
        self.boots += 1
        self.reboot_reason = None
        self.stale = StaleUnits({})
        self.failed_reloads = set()
        await self.start()

    # --- what the agent calls

    def note(self, step):
        self.log.append(step)
        self.mesh.log.append((self.name, step))
        if step in self.errors:
            raise self.errors[step]

    async def ask(self, step, *args):
        if self.log[-1:] != [step]:  # polling is logged once
            self.note(step)
        self.asked[step] = args
        await asyncio.sleep(0.5)
        return self.answers.get(step, [])

    async def _apply_admin_op(self, op):
        self.note(op.op)
        self.admin_ops.append(op)
        self.life.drain = op if op.op == "drain" else None
        self.set_record(state=State.DRAINING if self.life.drain else State.ALIVE)
        await asyncio.sleep(0.5)

    async def _unreplaced(self, singles):
        return {spec.name for spec in singles}

    async def _running_elsewhere(self, names):
        return self.running_elsewhere

    async def find_stale_units(self, context, adopted):
        await self.ask("scan", list(adopted))
        return self.stale

    async def run_program(self, argv, timeout_s):
        if argv[0] in ("ceph", "pvecm"):
            return 0, self.cluster_outputs.get(argv[0], f"{argv[0]}: No such file or directory")
        self.programs.append((list(argv), timeout_s))
        match list(argv):
            case ["systemctl", "is-failed", "--", *units]:
                states = [self.unit_states.get(unit, "activating") for unit in units]
                return (0 if "failed" in states else 1), "\n".join(states)
            case ["systemctl", "try-restart", "--", *units]:
                self.note("restart")
                self.stale = StaleUnits({unit: 7 for unit in self.stale.pids if unit not in units})
                await asyncio.sleep(0.5)
                return 0, ""
            case ["systemctl", "reset-failed", "--", *_]:
                return 0, ""
            case ["fake-reboot"]:
                self.note("reboot")
                if self.goes_down and self.reboot_result[0] == 0:
                    self._rebooting = asyncio.create_task(self._reboot())
                return self.reboot_result
        raise AssertionError(f"unexpected program: {argv}")
