"""The agent's real watch of a fake Proxmox node, on the virtual clock and without processes."""

import asyncio
import itertools
import time

from agent.host.changes import host_parts
from agent.host.services.expectations import Expectations
from agent.host.services.guests import hypervisor_watch
from agent.host.services.guests.hypervisor_watch import HypervisorWatch
from agent.host.services.guests.hypervisors import HYPERVISORS
from agent.host.services.guests.proxmox import vm_processes
from agent.host.services.process_table import read_text
from tests.agent.host.services.guests.proxmox.fake_node import FakeNode, Kernel

POLL_S = 10


class SimulatedKernel(Kernel):
    """Keeps a table of processes, and writes /proc/net/unix below `root`."""

    def __init__(self, root):
        self._sockets_file = root / "proc/net/unix"
        self._sockets_file.parent.mkdir(parents=True)
        self._sockets_file.touch()
        self._pids = itertools.count(1000)
        self.table = {}
        """Guest and start time, by pid."""

    def start(self, guest):
        pid = next(self._pids)
        self.table[pid] = guest, time.clock_gettime(time.CLOCK_BOOTTIME)
        self._write_sockets()
        return pid

    def kill(self, guest_id):
        self.table = {pid: entry for pid, entry in self.table.items() if entry[0].id != guest_id}
        self._write_sockets()

    def started_s(self, pid):
        return self.table[pid][1] if pid in self.table else None

    def read_text(self, path):
        if not path.startswith("/proc/"):
            return read_text(path)
        guest, _ = self.table[int(path.split("/")[2])]
        return f"/usr/bin/kvm\0-id\0{guest.id}\0"

    def _write_sockets(self):
        ids = [guest.id for guest, _ in self.table.values() if guest.type == "lxc"]
        lines = [
            f"0000: 00000002 00000000 00010000 0001 01 4711 @/var/lib/lxc/{id_}/command\n" for id_ in ids
        ]
        self._sockets_file.write_text("".join(lines))


async def _call_directly(path, work):
    return work()


class SimulatedHost:
    """`rows` has the guests' service rows by id, and `alerts` the id of a guest for each time that it became failed."""

    def __init__(self, root, monkeypatch, clock):
        kernel = SimulatedKernel(root)
        self.node = FakeNode(root, kernel)
        self.rows = {}
        self.alerts = []
        self.is_sampling = True
        self.is_stopping = False
        self._clock = clock
        self._loop = asyncio.new_event_loop()
        self._stored = {}
        self._booted_s = time.time() - 1000

        async def is_in_transition(unit):
            return self.is_stopping

        monkeypatch.setattr(clock, "boottime", lambda: time.time() - self._booted_s)
        monkeypatch.setattr(time, "clock_gettime", lambda clock_id: clock.boottime())
        monkeypatch.setattr(host_parts, "boot", lambda: (str(self._booted_s), round(clock.boottime() * 1000)))
        monkeypatch.setattr(vm_processes, "process_started_s", kernel.started_s)
        monkeypatch.setattr(vm_processes, "read_text", kernel.read_text)
        monkeypatch.setattr(hypervisor_watch, "call_on_path", _call_directly)
        monkeypatch.setattr(hypervisor_watch, "_is_host_in_transition", is_in_transition)
        self.restart_agent()

    def close(self):
        self._loop.close()

    def restart_agent(self, *, is_first_start=False):
        if is_first_start:
            self._stored = {}
        expectations = Expectations(self._stored, lambda stored: setattr(self, "_stored", stored))
        (kind,) = (kind for kind in HYPERVISORS if kind.engine == "proxmox")
        self.watch = HypervisorWatch(kind, self.node.root, expectations)

    def reboot(self):
        """Shuts down the guests and the host, and boots without starting a guest."""
        self.is_stopping = True
        task = self.node.begin_task("stopall")
        for guest, _ in list(self.node.kernel.table.values()):
            self.node.shut_down(guest)
        self.node.end_task(task)
        self.run(POLL_S)
        self.is_stopping = False
        self._clock.advance(60)
        self._booted_s = time.time() - 20
        self.restart_agent()

    def add(self, guest_id=100, type_="qemu", **settings):
        """Returns a new guest that has run for an hour, and that the agent has seen."""
        guest = self.node.create(guest_id, f"guest-{guest_id}", type_, **settings)
        self.node.start(guest, uptime_s=3600)
        self.run(POLL_S)
        return guest

    def run(self, seconds=3 * POLL_S):
        """Lets time pass. A long time has fewer polls than in a real agent."""
        polls = min(4, seconds // POLL_S)
        for _ in range(polls):
            self._clock.advance(seconds / polls - 1)
            if self.is_sampling:
                self.node.sample()
            self.poll()
            self._clock.advance(1)

    def poll(self):
        failed_before = self.failed
        self._loop.run_until_complete(self.watch.refresh())
        self.rows = {guest.id: self.watch.row(guest) for guest in self.watch.reading.value}
        self.alerts += sorted(self.failed - failed_before)

    @property
    def failed(self):
        return {id_ for id_, row in self.rows.items() if row.state == "failed" and not row.one_off}
