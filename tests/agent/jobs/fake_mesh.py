"""Three fake hosts that share their chains and a simulated clock. Nothing here starts a process or opens a connection."""

import asyncio
from types import SimpleNamespace as Fake

import msgspec

from agent.chain.admin.admin_state import Job
from agent.chain.admin.windows import WindowRecord, window_id
from agent.jobs import (
    cluster_health,
    host_reboot,
    host_turn,
    image_turn,
    job_handlers,
    job_manager,
    patch_turn,
    patch_windows,
    reboot_blockers,
    turn_commands,
    turn_tracker,
)
from agent.jobs.job_methods import JobMethods
from agent.protocol.ops.job_args import JobArgs, PatchArgs
from agent.protocol.ops.message import new_ulid
from discovery import versions
from discovery.errors import Refused
from discovery.identity import node_id
from discovery.lifecycle import State
from discovery.member import Record
from tests.agent.jobs.fake_host import CURRENT, FakeCommand, FakeHost
from tests.virtual_clock import UPTIME_S, InlineLoop
from tests.waiting import async_wait_until

START_MS = 1_800_000_000_000
"""2027-01-15 08:00 UTC."""
DAY_MS = 86_400_000
PATCH = {"patch": PatchArgs(), "drain": True, "reboot": "needed"}
REBOOT = {"drain": True, "reboot": "always"}
RUN = {"argv": ["work", "--now"]}


def returning(read):
    """Returns a coroutine function whose result is `read(host)` for the current host."""

    async def fake(*args):
        return read(CURRENT.get())

    return fake


async def call_at_once(path, work, timeout_s=None):
    return work()


class FakeMesh:
    """The hosts are named a, b and c, in the order of their ids."""

    def __init__(self, folder, monkeypatch):
        self.loop = InlineLoop()
        self.crashes = []
        self.loop.set_exception_handler(lambda loop, details: self.crashes.append(details))
        self.jobs = {}
        self.roles = {b"key": "admin"}
        self.log = []
        self.steps = []
        self.calls = []
        """Caller and receiver of each `job_begin`."""
        self.syncs = []
        self.window_writers = []
        self._feeds = {}
        self.hosts = []
        for name, key in zip("abc", sorted((bytes([n]) * 32 for n in range(3)), key=node_id), strict=True):
            fields = {"kind": "compute", "state": State.ALIVE, "level": versions.LEVEL, "host": name.encode()}
            record = Record(pub=key, mesh="lab", name=name, incarnation=1, version=1, addrs=[], **fields)
            self.hosts.append(FakeHost(self, record, folder / name))
        self.inventory = Fake(away=self._away, are_all_hosts_accounted_for=lambda: not self._away())
        state = Fake(jobs=self.jobs, desired=lambda host: self._host(int(host, 16)))
        self.chains = Fake(
            admin=Fake(state=lambda: state, commit_own_state=self._commit_window),
            store=Fake(feeds=self._heads, records=lambda chain, writer, after: self._feeds[writer][after:]),
            replicas=Fake(commit=self._commit_step, holders=lambda chain: ["holder"], sync=self._sync),
            authority=Fake(authorize_replicated=self._operator),
            spec=Fake(patch=[]),
            spec_record=None,
        )
        self._replace_system(monkeypatch)
        for host in self.hosts:
            self.complete(host.start())

    def _replace_system(self, monkeypatch):
        patch = monkeypatch.setattr
        for module in (
            host_turn,
            job_manager,
            patch_windows,
            patch_turn,
            job_handlers,
            turn_commands,
            turn_tracker,
        ):
            patch(module, "wall_ms", lambda: self.now_ms)
        for module in (image_turn, patch_turn, turn_commands):
            patch(module, "RemoteCommand", FakeCommand)
        for module in (patch_turn, reboot_blockers):
            patch(module, "working_managers", returning(lambda host: host.blockers["managers"]))
        patch(reboot_blockers, "_inhibitors", returning(lambda host: host.blockers["inhibitors"]))
        patch(host_turn.RunningTasks, "blockers", returning(lambda host: host.blockers["tasks"]))
        patch(host_turn, "reboot_reason", returning(lambda host: host.reboot_reason))
        patch(host_turn, "call_on_path", call_at_once)
        patch(host_turn, "boot_id", lambda: f"boot-{CURRENT.get().boots}")
        patch(turn_commands, "last_output", lambda folder, size: b"last line\n")
        patch(
            turn_commands,
            "save_failed_output",
            lambda context, command: CURRENT.get().kept_output.append(command),
        )
        patch(host_reboot, "run_program", lambda *args: CURRENT.get().run_program(*args))
        patch(cluster_health, "machine", lambda: Fake(is_isolated=False))
        patch(host_reboot, "own_unit", lambda: None)
        patch(host_reboot, "is_systemd_silent", returning(lambda host: False))
        patch(patch_turn, "find_stale_units", lambda *args: CURRENT.get().find_stale_units(*args))
        patch("os.fsync", lambda descriptor: None)

    def close(self):
        for task in asyncio.all_tasks(self.loop):
            task.cancel()
        self.run(1)
        self.loop.close()
        assert self.crashes == []

    # --- time

    @property
    def elapsed_s(self):
        return self.loop.time() - UPTIME_S

    @property
    def now_ms(self):
        return START_MS + round(self.elapsed_s * 1000)

    def complete(self, coroutine):
        return self.loop.run_until_complete(coroutine)

    def run(self, seconds):
        self.complete(asyncio.sleep(seconds))

    def run_to(self, host, step):
        """Runs until the host is in the middle of a step."""
        self.complete(async_wait_until(lambda: step in host.log, step, 200, 0.1))

    # --- the operator

    def start(self, args, batches="a", **more):
        """Starts a job. `batches` such as "ab c" has a and b work together, then c."""
        ids = {host.name: host.id for host in self.hosts}
        plan = {
            "batches": [[ids[name] for name in batch] for batch in batches.split()],
            "others": [ids[name] for name in ids if name not in batches],
            "until_ms": self.now_ms + DAY_MS,
        }
        job_id = new_ulid(self.now_ms, bytes([len(self.jobs)]) * 10)
        self.jobs[job_id] = Job(JobArgs(**plan | args | more), "ops", self.now_ms, b"key")
        self.loop.call_soon(self._announce)
        return job_id

    def play(self, args, batches="a", seconds=60, **more):
        job_id = self.start(args, batches, **more)
        self.run(seconds)
        return job_id

    def change(self, **fields):
        """Changes the newest job, as pause, resume and cancel do."""
        job_id = list(self.jobs)[-1]
        self.jobs[job_id] = msgspec.structs.replace(self.jobs[job_id], wanted_by="ops", **fields)
        self.loop.call_soon(self._announce)

    @property
    def running(self):
        return [host for host in self.hosts if host.manager is not None]

    @property
    def row(self):
        """The row of the newest job in `qd jobs`."""
        return self.running[0].manager.rows()[0]

    def order_of(self, step):
        """Returns the names of the hosts that did this step, in order."""
        return "".join(name for name, logged in self.log if logged == step)

    # --- what the agents call

    def _host(self, node):
        return next(host for host in self.hosts if host.member.id == node)

    def name_of(self, node):
        return self._host(node).name

    def _away(self):
        members = (host.member for host in self.hosts if not host.member.present)
        return [Fake(id=member.id, record=member.record, known=Fake(gone=member)) for member in members]

    def _operator(self, key, now_ms):
        if key not in self.roles:
            raise Refused("revoked", "the key is revoked")
        return Fake(role=self.roles[key], comment="ops")

    def _announce(self):
        for host in self.running:
            with host.as_current():
                host.manager.admin_changed(self.chains.admin.state())

    async def call_method(self, member, method, params, timeout_s):
        host = self._host(member.id)
        self.calls.append(CURRENT.get().name + host.name)
        if "call" in host.errors:
            raise host.errors["call"]
        with host.as_current():
            return await JobMethods(host.manager, None).methods()[method.name](None, params)

    def _heads(self, chain):
        return [Fake(writer=writer, head=feed[-1].record) for writer, feed in self._feeds.items()]

    async def _sync(self, member, chain):
        host = CURRENT.get()
        self.syncs.append(host.name)
        await asyncio.sleep(host.durations.get("sync", 0))
        if "sync" in host.errors:
            raise host.errors["sync"]

    async def _commit_step(self, chain, kind, body, timeout_s):
        writer = CURRENT.get()
        if "commit" in writer.errors:
            raise writer.errors["commit"]
        self.steps.append(body)
        feed = self._feeds.setdefault(writer.member.record.pub, [])
        stamped = body | {"hlc": [self.now_ms, len(self.steps)]}
        feed.append(Fake(record=Fake(id=len(feed) + 1, kind=kind, body=stamped)))
        await asyncio.sleep(0.01)
        for host in self.running:
            host.manager.steps_changed()

    async def _commit_window(self, verb, **fields):
        writer = CURRENT.get()
        if "window" in writer.errors:
            raise writer.errors["window"]
        self.window_writers.append(writer.name)
        record = msgspec.convert(fields, WindowRecord)
        spec = self.chains.spec_record
        assert record.spec == spec.op_id
        wanted = "cancelled" if record.window.missed else "running"
        job = Job(record.args, spec.by, self.now_ms, spec.signer, wanted, window=record.window)
        self.jobs[window_id(record.window.name, record.window.start_ms)] = job
        self._announce()
