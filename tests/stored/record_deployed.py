"""Records two meshes whose hosts a released version added one after the other. `deployed.py` describes them.

    unshare --net --uts --pid --fork --mount-proc \\
        sh -c 'ip link set lo up; python -m tests.stored.record_deployed 0.8.0'

Writes `deployed.tar.xz` into the folder of that version. Record it on a fresh system, as for `record_release.py`.

A host gets its keys from the code that `qd deploy` runs in that version. Only ssh and the installation are left out:

- Since 0.8.0, `tui.deploy.join_host` makes a node key, `Admissions` signs for it, and the host stores the bundle.
- From 0.4.0 to 0.7.0, `MeshMembership.admission` makes a bundle, and `tui.deploy.join_host` stores it on the host.
- In 0.2.0 and 0.3.0, the host runs `qd join` with an invitation. A node on the operator's machine invites the first host.
- 0.1.0 has no `qd deploy`. People ran `qd invite` and `qd join` themselves.
"""

import contextlib
import json
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.stored.deployed import ARCHIVE, COPIED_KEY, DESK, HOSTS, LOCAL_KEY, MESH, login_name
from tests.stored.record_release import make_key, pack
from tests.stored.releases import argv, code_of, environment, is_since
from tests.waiting import wait_until

HERE = Path(__file__).parent
DEPLOY_STEPS = [sys.executable, "-P", str(HERE / "deploy_steps.py")]
ADDRESSES = {"web-1": "127.0.0.11", "web-2": "127.0.0.12", "web-3": "127.0.0.13", DESK: "127.0.0.19"}
PORT = 9
"""The discard port. The homes store their peers' addresses, and a test must not reach another agent through them."""


class Machine:
    """Runs the code of a released version under a host name and in a home of its own."""

    def __init__(self, name: str, code: Path, folder: Path) -> None:
        self.name = name
        self.home = folder / name
        self.home.mkdir(mode=0o700, parents=True)
        self.address = f"{ADDRESSES[name]}:{PORT}"
        self._env = environment(code, self.home) | {"LOGNAME": login_name(name)}
        self._agent: subprocess.Popen[bytes] | None = None

    def _with_host_name(self, command: list[str]) -> list[str]:
        return ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', self.name, *command]

    def run(self, command: list[str], stdin: str = "") -> str:
        done = subprocess.run(
            self._with_host_name(command), env=self._env, cwd="/", capture_output=True, text=True, input=stdin
        )
        if done.returncode:
            raise SystemExit(f"{self.name}: {' '.join(command)}: exit {done.returncode}: {done.stderr}")
        return done.stdout

    def qd(self, *arguments: str, stdin: str = "") -> str:
        return self.run(argv("tui.cli", *arguments), stdin)

    @property
    def is_running(self) -> bool:
        return self._agent is not None

    def start_agent(self, *flags: str, kind: str = "compute") -> None:
        node = ("--mesh", MESH, "--kind", kind, "--name", self.name)
        network = ("--bind", ADDRESSES[self.name], "--port", str(PORT), "--no-mdns")
        budgets = ("--cpu-budget", "100", "--mem-budget", "100")
        command = self._with_host_name(argv("agent.cli", *node, *network, *budgets, *flags))
        self._agent = subprocess.Popen(command, env=self._env, cwd="/")
        wait_until((self.home / "run" / f"{MESH}.{self.name}.json").exists, f"the agent of {self.name}", 60)

    def stop_agent(self) -> None:
        if self._agent is not None:
            self._agent.send_signal(signal.SIGTERM)
            self._agent.wait(40)
            self._agent = None

    def rows(self) -> dict[str, dict[str, str]]:
        return {row["name"]: row for row in json.loads(self.qd("nodes", "--json"))}

    def wait_until_it_sees(self, *names: str) -> None:
        def sees_all() -> bool:
            up = {name for name, row in self.rows().items() if row["state"] in ("alive", "degraded")}
            return up.issuperset(names)

        wait_until(sees_all, f"{self.name} sees {names}", 60, step_s=0.5)

    def add_operator_by_hand(self, public_key: Path, role: str) -> None:
        with (self.home / "config" / "authorized_operators").open("a") as file:
            file.write(f'environment="QD_ROLE={role}" {public_key.read_text()}')


def deploy(version: str, operator: Machine, host: Machine, inviter: Machine) -> None:
    """Adds a host and starts its agent. Since 0.4.0 the released code chooses the inviter, so no other agent may run
    unless the inviter is the operator's own machine."""
    if is_since(version, "0.8.0"):
        admit(operator, host)
    elif is_since(version, "0.4.0"):
        bundle = operator.run([*DEPLOY_STEPS, "admission", MESH])
        host.run(argv("tui.deploy.join_host", str(host.home), MESH), bundle)
    else:
        host.qd("join", "-", "--json", stdin=invite(version, operator, inviter))
    # `--join` stands in for the step of `qd deploy` that asks the mesh to contact the new host.
    needs_address = is_since(version, "0.8.0") and inviter is operator and inviter.is_running
    host.start_agent(*(["--join", inviter.address] if needs_address else []))
    if inviter.is_running:
        host.wait_until_it_sees(inviter.name)
    if is_since(version, "0.4.0"):
        public_key = (host.home / "state" / MESH / host.name / "identity_ed25519.pub").read_text()
        node = {
            "name": host.name,
            "id": host.rows()[host.name]["id"],
            "pub": public_key.split()[1],
            "addr": [ADDRESSES[host.name], PORT],
        }
        operator.run([*DEPLOY_STEPS, "remember", MESH], json.dumps(node))


def admit(operator: Machine, host: Machine) -> None:
    """Signs for a new node key of the host, and gives the host the mesh's keys."""
    request = operator.run([*DEPLOY_STEPS, "key_request", MESH])
    pub = host.run(argv("tui.deploy.join_host", "key", str(host.home), MESH, host.name), request)
    bundle = operator.run([*DEPLOY_STEPS, "admit", MESH], json.dumps({"name": host.name, "pub": pub}))
    host.run(argv("tui.deploy.join_host", "store", str(host.home), MESH, ""), bundle)


def invite(version: str, operator: Machine, inviter: Machine) -> str:
    """Returns the token of an invitation. `--via` stands in for mDNS, by which 0.2.0 and 0.3.0 find a host."""
    if version == "0.1.0" or inviter is operator:
        invitation = inviter.qd("invite", "--json")
    else:
        invitation = operator.qd("invite", "--json", "--via", inviter.address)
    return f"{json.loads(invitation)['token']}\n"


@contextlib.contextmanager
def machines(code: Path, folder: Path, *names: str) -> Iterator[list[Machine]]:
    created = [Machine(name, code, folder) for name in names]
    try:
        yield created
    finally:
        for machine in created:
            machine.stop_agent()
    for machine in created:
        shutil.rmtree(machine.home / "run", ignore_errors=True)


def record_from_desk(version: str, code: Path, folder: Path, keys: dict[str, Path]) -> None:
    with machines(code, folder, DESK, *HOSTS) as (desk, web_1, web_2, web_3):
        if not is_since(version, "0.4.0"):
            desk.qd("init", "--mesh", MESH)
            flags = ["--workstation"] if version == "0.3.0" else []
            desk.start_agent(*flags, kind="gateway")
        deploy(version, desk, web_1, inviter=desk)
        desk.stop_agent()  # While this node runs, it is the inviter of every host.

        web_1.add_operator_by_hand(keys[COPIED_KEY], "operate")
        deploy(version, desk, web_2, inviter=web_1)

        web_1.stop_agent()
        deploy(version, desk, web_3, inviter=web_2)
        web_1.start_agent()
        web_3.add_operator_by_hand(keys[LOCAL_KEY], "admin")
        web_1.wait_until_it_sees(*HOSTS)


def record_from_first_host(version: str, code: Path, folder: Path, keys: dict[str, Path]) -> None:
    with machines(code, folder, *HOSTS) as (web_1, web_2, web_3):
        web_1.qd("init", "--mesh", MESH)
        web_1.start_agent()
        deploy(version, web_1, web_2, inviter=web_1)

        web_1.add_operator_by_hand(keys[COPIED_KEY], "operate")
        deploy(version, web_1, web_3, inviter=web_1)
        web_3.add_operator_by_hand(keys[LOCAL_KEY], "admin")
        web_1.wait_until_it_sees(*HOSTS)


def main(version: str) -> None:
    (HERE / version).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="qd-") as temporary:
        code = code_of(version, Path(temporary, "code"))
        folder = Path(temporary, "deployed")
        (folder / "keys").mkdir(parents=True)
        keys = {name: make_key(folder / "keys", name) for name in (COPIED_KEY, LOCAL_KEY)}
        record_from_desk(version, code, folder / "from-desk", keys)
        record_from_first_host(version, code, folder / "from-first-host", keys)
        pack(folder, HERE / version / ARCHIVE)


if __name__ == "__main__":
    main(sys.argv[1])
