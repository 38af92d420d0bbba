"""Opens the meshes that each released version deployed in several steps, and runs agents on their homes.

Up to 0.6.0, a new host gets a copy of its inviter's whole `authorized_operators`. `record_deployed.py` recorded two layouts:

- `from-desk`: ops1 deploys from the machine `desk`. web-1 gets the desk's keys. A person adds `COPIED_KEY` on web-1. Then
  web-1 invites web-2, and web-2 invites web-3.
- `from-first-host`: root runs `qd init` on web-1, and works there. web-1 invites web-2. A person adds `COPIED_KEY` on web-1.
  Then web-1 invites web-3.

In both, a person finally adds `LOCAL_KEY` on web-3. The roster has only the key that created the mesh.
"""

import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.fleet import preloaded
from tests.fleet.harness import Agent, Fleet
from tests.stored.releases import COMMITS, argv, environment, is_since
from tests.waiting import wait_until

HERE = Path(__file__).parent
ARCHIVE = "deployed.tar.xz"
LAYOUTS = ("from-desk", "from-first-host")
MESH = "lab"
DESK = "desk"
HOSTS = ("web-1", "web-2", "web-3")
COPYING_RELEASES = [version for version in COMMITS if not is_since(version, "0.7.0")]
COPIED_KEY = "ops2"
"""Comment of the key that a person added on web-1 with the role `operate`, and that later hosts inherited."""
LOCAL_KEY = "ops3"
"""Comment of the key that a person added on web-3 with the role `admin`, after web-3 had joined."""


def login_name(machine: str) -> str:
    return "ops1" if machine == DESK else "root"


class DeployedMesh:
    """The unpacked homes of one layout. A parameter `code` takes the result of `releases.released_code`, or None for today's
    code."""

    def __init__(self, folder: Path, layout: str, stack: ExitStack) -> None:
        self.homes = {home.name: home for home in sorted((folder / layout).iterdir())}
        """The home of each machine, by its name."""
        self.keys = {
            f"{login_name(name)}@{name}": home / "config" / "operator_ed25519"
            for name, home in self.homes.items()
        }
        """The private key file of each operator, by the comment of the key, such as `root@web-1`."""
        for comment in (COPIED_KEY, LOCAL_KEY):
            self.keys[comment] = folder / "keys" / comment
        self.fleets = {name: stack.enter_context(Fleet(home)) for name, home in self.homes.items()}
        self.agents: dict[str, Agent] = {}
        """The most recently started agent of each host."""

    def operators_file(self, machine: str) -> Path:
        return self.homes[machine] / "config" / "authorized_operators"

    def address(self, host: str) -> str:
        """Returns the address of a running agent, for `--via`. The addresses in the homes are outdated."""
        return self.fleets[host].addr(self.agents[host])

    def start(self, *hosts: str, code: Path | None = None) -> None:
        """Starts or restarts the agents of these hosts, by default of all. Waits until all running agents see each
        other."""
        for host in hosts or HOSTS:
            self._start_agent(host, code)
        running = self._running_hosts()
        for host in running:
            wait_until(lambda host=host: self._hosts_seen_by(host) >= set(running), f"{host} sees {running}")

    def _start_agent(self, host: str, code: Path | None) -> None:
        if host in self.agents:
            self.agents[host].stop()
        flags = []
        for peer in self._running_hosts():
            flags += ["--join", self.address(peer)]
        agent = self.fleets[host].agent(host, *flags, mesh=MESH)
        if code is not None:
            agent.argv[:1] = argv("agent.cli")
            agent.env = self._released_environment(host, code)
        self.agents[host] = agent.start()
        agent.wait("node.ready")

    def _running_hosts(self) -> list[str]:
        return [host for host, agent in self.agents.items() if agent.running]

    def _hosts_seen_by(self, host: str) -> set[str]:
        rows = self.fleets[host].rows(self.agents[host])
        return {name for name, row in rows.items() if row["state"] in ("alive", "degraded")}

    def _released_environment(self, machine: str, code: Path) -> dict[str, str]:
        settings = {name: value for name, value in self.fleets[machine].env.items() if name.startswith("QD_")}
        return environment(code, self.homes[machine]) | settings

    def qd(self, machine: str, *arguments: str, code: Path | None = None) -> subprocess.CompletedProcess[str]:
        """Runs `qd` in the home of a machine. The desk has no agent, so it needs `--via` with an `address`."""
        if code is None:
            return self.fleets[machine].qd(*arguments)
        env = self._released_environment(machine, code)
        return preloaded.run(argv("tui.cli", *arguments), env, 60)


@contextmanager
def open_deployed(version: str, folder: Path, layout: str = "from-desk") -> Iterator[DeployedMesh]:
    """Unpacks the mesh of a version into `folder`, without starting an agent. Stops all its agents at the end."""
    with tarfile.open(HERE / version / ARCHIVE) as archive:
        archive.extractall(folder)
    with ExitStack() as stack:
        yield DeployedMesh(folder / "deployed", layout, stack)
