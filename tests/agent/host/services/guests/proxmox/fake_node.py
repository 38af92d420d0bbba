"""A Proxmox VE node in a folder. The formats and the order of steps follow Proxmox's source; no real node was recorded."""

import itertools
import json
import socket
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

NODE = "pve1"
MOUNTS = """
mount -t overlay -o "lowerdir=$0/mount-points:/etc" overlay /etc
mount --bind "$0/etc/pve" /etc/pve
mount -t overlay -o "lowerdir=$0/var/lib:/var/lib" overlay /var/lib
mount --bind "$0/run" /run
mount --bind "$0/var/log" /var/log
exec "$@"
"""


@dataclass
class FakeGuest:
    id: str
    type: str
    settings: dict[str, object]
    node: str = NODE
    version: int = 0
    status: str = "stopped"
    started_at: float = 0.0

    @property
    def prefix(self) -> str:
        """First letters of the types of this guest's tasks."""
        return "qm" if self.type == "qemu" else "vz"

    @property
    def config_path(self) -> str:
        return f"etc/pve/nodes/{self.node}/{'qemu-server' if self.type == 'qemu' else 'lxc'}/{self.id}.conf"


@dataclass
class Kernel:
    """Runs a real process for each guest, and binds the real command socket of each container."""

    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    sockets: dict[str, socket.socket] = field(default_factory=dict)

    def start(self, guest: FakeGuest) -> int:
        if guest.type == "lxc":
            self.sockets[guest.id] = socket.socket(socket.AF_UNIX)
            self.sockets[guest.id].bind(f"\0/var/lib/lxc/{guest.id}/command")
        argv = ["sh", "-c", "read line", "kvm", "-id", guest.id]
        self.processes[guest.id] = subprocess.Popen(argv, stdin=subprocess.PIPE)
        return self.processes[guest.id].pid

    def kill(self, guest_id: str) -> None:
        self.processes.pop(guest_id).communicate()
        if guest_id in self.sockets:
            self.sockets.pop(guest_id).close()

    def close(self) -> None:
        for guest_id in list(self.processes):
            self.kill(guest_id)


class FakeNode:
    """Writes the files of the node `pve1` below `root`. `release` is 8 or 9."""

    def __init__(self, root: Path, kernel: Kernel, release: int = 9) -> None:
        self.root = root
        self.kernel = kernel
        self.release = release
        self.guests: dict[str, FakeGuest] = {}
        self._counter = itertools.count(1)
        self._running_tasks: list[str] = []
        self._finished_tasks: list[str] = []
        for folder in ("mount-points/pve", "run/qemu-server", "var/lib/lxc", "var/log/pve/tasks"):
            (root / folder).mkdir(parents=True, exist_ok=True)
        self.write("etc/pve/.members", f'{{\n"nodename": "{NODE}",\n"version": 0\n}}\n')
        self.write("etc/pve/.vmlist", '{\n"version": 1\n}\n')
        self.sample()

    @property
    def inside(self) -> list[str]:
        """Prefix that runs a command in a new mount namespace, with this node's files at their real paths. Needs root."""
        return ["unshare", "--mount", "sh", "-ec", MOUNTS, str(self.root)]

    def write(self, name: str, text: str) -> None:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        draft = path.with_name(f"{path.name}.tmp")
        draft.write_text(text)
        draft.replace(path)

    # --- /etc/pve

    def join_cluster(self, *, has_quorum: bool = True) -> None:
        nodes = {f"pve{n}": {"id": n, "online": 1, "ip": f"192.0.2.{n}"} for n in (1, 2, 3)}
        cluster = {"name": "lab", "version": 3, "nodes": 3, "quorate": int(has_quorum)}
        members = {"nodename": NODE, "version": 5, "cluster": cluster, "nodelist": nodes}
        self.write("etc/pve/.members", json.dumps(members))

    def create(self, guest_id: int, name: str, type_: str = "qemu", **settings: object) -> FakeGuest:
        name_key = "name" if type_ == "qemu" else "hostname"
        guest = FakeGuest(str(guest_id), type_, {name_key: name, "onboot": 1, "cores": 2, "memory": 2048})
        self.guests[guest.id] = guest
        self.configure(guest, **settings)
        return guest

    def configure(self, guest: FakeGuest, **settings: object) -> None:
        """Changes a guest's settings. None removes a setting."""
        guest.settings |= settings
        guest.version = next(self._counter)
        lines = [f"{key}: {value}\n" for key, value in sorted(guest.settings.items()) if value is not None]
        self.write(guest.config_path, "".join(lines))
        entries = ",\n".join(
            f'"{each.id}": {{ "node": "{each.node}", "type": "{each.type}", "version": {each.version} }}'
            for each in self.guests.values()
        )
        self.write("etc/pve/.vmlist", f'{{\n"version": {guest.version},\n"ids": {{\n{entries}}}\n\n}}\n')

    def move(self, guest: FakeGuest, node: str) -> None:
        (self.root / guest.config_path).unlink()
        guest.node = node
        self.configure(guest)

    def set_ha(self, guest: FakeGuest, wanted: str, state: str) -> None:
        """Makes `guest` the only resource of the HA manager."""
        kind = "vm" if guest.type == "qemu" else "ct"
        self.write("etc/pve/ha/resources.cfg", f"{kind}: {guest.id}\n\tmax_restart 1\n\tstate {wanted}\n\n")
        services = {f"{kind}:{guest.id}": {"node": guest.node, "state": state, "uid": "x"}}
        status = {"master_node": "pve2", "timestamp": int(time.time()), "service_status": services}
        self.write("etc/pve/ha/manager_status", json.dumps(status))

    def sample(self) -> None:
        """Rewrites `.rrd`, as `pvestatd` does every ten seconds."""
        self.write("etc/pve/.rrd", self.samples_text())

    def samples_text(self) -> str:
        now_s = int(time.time())
        lines = [f"pve2-storage/{NODE}/local:{now_s}:1000000:5000\n"]
        key = "pve2.3-vm" if self.release == 8 else "pve-vm-9.0"
        for guest in self.guests.values():
            name = guest.settings.get("name") or guest.settings.get("hostname")
            is_stopped = guest.status == "stopped"
            uptime_s = 0 if is_stopped else now_s - int(guest.started_at)
            usage = "U:2147483648:U:8589934592:0:U:U:U:U"
            if not is_stopped:
                usage = f"0.25:2147483648:{2**30 + now_s % 1000}:8589934592:0:{uptime_s}:20:30:40"
            pressure = "" if self.release == 8 else ":U" * 7
            lines.append(f"{key}/{guest.id}:{uptime_s}:{name}:{guest.status}:0:{now_s}:2:{usage}{pressure}\n")
        return "".join(lines)

    # --- tasks

    def begin_task(self, type_: str, guest_id: str = "", user: str = "root@pam") -> str:
        upid = f"UPID:{NODE}:{next(self._counter):08X}:0001E240:{int(time.time()):08X}:{type_}:{guest_id}:{user}:"
        self._running_tasks.append(upid)
        self._write_active()
        return upid

    def end_task(self, upid: str, status: str = "OK") -> None:
        result = f"{int(time.time()):08X} {status}\n"
        with (self.root / "var/log/pve/tasks/index").open("a") as index:
            index.write(f"{upid} {result}")
        self._running_tasks.remove(upid)
        self._finished_tasks.insert(0, f"{upid} 1 {result}")
        self._write_active()

    def write_task_log(self, upid: str, text: str) -> None:
        self.write(f"var/log/pve/tasks/{upid.split(':')[4][-1]}/{upid}", text)

    def rotate_tasks(self) -> None:
        """Moves all finished tasks to `index.1`, as hundreds of further tasks would."""
        self._finished_tasks.clear()
        self.end_task(self.begin_task("aptupdate"))
        index = self.root / "var/log/pve/tasks/index"
        index.replace(index.with_name("index.1"))

    def _write_active(self) -> None:
        running = [f"{upid} 0\n" for upid in self._running_tasks]
        self.write("var/log/pve/tasks/active", "".join(running + self._finished_tasks[:25]))

    # --- guests

    def launch(self, guest: FakeGuest, status: str = "running", uptime_s: float = 0) -> None:
        """Starts a guest without a task, as a backup does."""
        pid = self.kernel.start(guest)
        if guest.type == "qemu":
            self.write(f"run/qemu-server/{guest.id}.pid", f"{pid}\n")
        else:
            self.write(f"var/lib/lxc/{guest.id}/config", f"lxc.cgroup.dir.container = lxc/{guest.id}\n")
        guest.status = status
        guest.started_at = time.time() - uptime_s

    def kill(self, guest: FakeGuest) -> None:
        """Ends a guest without a task. Its pid file and its line in `.rrd` stay."""
        self.kernel.kill(guest.id)
        guest.status = "stopped"

    def start(self, guest: FakeGuest, uptime_s: float = 0) -> None:
        task = self.begin_task(f"{guest.prefix}start", guest.id)
        self.launch(guest, uptime_s=uptime_s)
        self.end_task(task)

    def shut_down(self, guest: FakeGuest, user: str = "root@pam") -> None:
        task = self.begin_task(f"{guest.prefix}shutdown", guest.id, user)
        self.kill(guest)
        (self.root / f"run/qemu-server/{guest.id}.pid").unlink(missing_ok=True)
        self.end_task(task)
