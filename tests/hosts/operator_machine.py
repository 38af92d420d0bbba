"""The operator's machine: one more host, where an ordinary user has installed this checkout's package as the README says.

Every `qd` of the tests runs there, so that no command reaches the machine that runs the tests.
"""

import contextlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from uv import find_uv_bin

from tests.fleet.terminal import Terminal
from tests.hosts.downloads import (
    PYTHON,
    RELEASE_PYTHONS,
    ROOT,
    agent_python,
    dependency_wheels,
    made_once,
    run,
)
from tests.hosts.nspawn_hosts import USER, HostNetwork
from tests.stored.releases import code_of
from tests.tui.deploy.python_mirror import build_list, use_list
from tests.waiting import wait_until

HOME = f"/home/{USER}"
PROFILE = """\
export PATH=~/.local/quarterdeck/bin:$PATH LANG=C.UTF-8
export PIP_NO_INDEX=1 PIP_FIND_LINKS=/srv/wheels
export UV_PYTHON_INSTALL_MIRROR=file:///srv/python UV_PYTHON_DOWNLOADS_JSON_URL=/srv/python/builds.json
"""
"""The network has no way out, so packages and the agent's Python come from folders that the manual's settings name."""
INSTALL = """\
{python} -m venv --without-pip ~/{venv}
~/{venv}/bin/python $(ls /srv/wheels/pip-*.whl)/pip install --quiet pip quarterdeck
"""
"""The template has no python3-venv, so pip comes from its wheel."""
UV_SETTINGS = 'offline = true\nno-index = true\nfind-links = ["/srv/wheels"]\n'


def build_wheel(source: Path, folder: Path) -> None:
    """Builds the package of a source tree into a folder."""
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, cwd=source)


def make_mirror(folder: Path, version: str = PYTHON) -> None:
    """Fills a folder with the agent's Python and a list of builds, in uv's layout."""
    python = agent_python(version)
    number = run(python / "python/bin/python3", "--version").split()[1]
    archive = folder / f"20260101/cpython-{number}+20260101-x86_64-unknown-linux-gnu-install_only.tar.gz"
    archive.parent.mkdir(parents=True)
    shutil.copy(python / "python.tar.gz", archive)
    use_list(folder, build_list(archive.read_bytes(), number))


class Operator:
    """A person on their own machine, who has only an ssh key for the hosts.

    `shared` is a folder that all operators of one test run share, so that the package is built and installed once. Without
    it, the network already has the machine, with all that is installed on it.
    """

    def __init__(self, network: HostNetwork, shared: Path | None = None) -> None:
        self.network = network
        self.machine = network.up("laptop")[0] if shared else network["laptop"]
        self.home = self.machine.root / HOME.lstrip("/")
        """The user's home folder, as the tests see it."""
        if shared:
            self._install(shared)

    @classmethod
    def with_checkout(cls, network: HostNetwork) -> Operator:
        """Returns an operator who has uv but hasn't installed Quarterdeck. Commands run in a copy of the source tree."""
        network.up("laptop")
        operator = cls(network)
        operator._prepare()
        machine = operator.machine
        shutil.copy(find_uv_bin(), machine.root / "usr/local/bin")
        machine.write("etc/uv/uv.toml", UV_SETTINGS)
        run(sys.executable, "-m", "hatchling", "build", "-t", "sdist", "-d", machine.root / "srv", cwd=ROOT)
        operator.output(
            "mkdir checkout && tar -xf /srv/quarterdeck-*.tar.gz -C checkout --strip-components 1"
        )
        operator.write(".profile", f"{PROFILE}export PATH=~/.local/bin:$PATH\ncd ~/checkout\n")
        return operator

    def _prepare(self) -> None:
        """Provides the ssh key, and local copies of everything that the user would download."""
        network = self.network
        self.write(".profile", PROFILE)
        self.write(".ssh/config", "StrictHostKeyChecking accept-new\n")
        self.write(".ssh/id_ed25519", (network.folder / "key").read_text()).chmod(0o600)
        self.write(".ssh/id_ed25519.pub", (network.folder / "key.pub").read_text())
        shutil.copytree(dependency_wheels(), self.machine.root / "srv/wheels")
        make_mirror(self.machine.root / "srv/python")
        self.machine.install_python()

    def _install(self, shared: Path) -> None:
        self._prepare()

        def install(folder: Path) -> None:
            build_wheel(ROOT, self.machine.root / "srv/wheels")
            self.output(INSTALL.format(python=f"python{PYTHON}", venv=".local/quarterdeck"))
            run("cp", "-a", self.home / ".local", folder)

        run("cp", "-anT", made_once(shared / "installed", install), self.home / ".local")

    def write(self, name: str, text: str) -> Path:
        """Writes a file of the user. `name` is relative to the home folder, where all commands run."""
        path, owner = self.home / name, self.home.stat()
        path.write_text(text)
        os.chown(path, owner.st_uid, owner.st_gid)
        return path

    def _command(self, line: str, *options: str) -> list[str]:
        return self.machine.ssh_command(f". ~/.profile; {line}", USER, *options)

    def shell(self, line: str, timeout_s: float = 600.0) -> subprocess.CompletedProcess[str]:
        """Runs a line in the user's shell, without a terminal."""
        return subprocess.run(
            self._command(line), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s
        )

    def output(self, line: str) -> str:
        """Returns the output of a line that has to succeed."""
        done = self.shell(line)
        assert done.returncode == 0, f"{line}: exit {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def terminal(self, line: str) -> Terminal:
        """Returns a terminal that runs a line in the user's shell."""
        return Terminal(self._command(line, "-t"), dict(os.environ))

    def qd(self, *words: str) -> subprocess.CompletedProcess[str]:
        return self.shell(shlex.join(["qd", *words]))

    def ask(self, *words: str) -> Any:
        """Returns the document that `qd … --json` prints, whatever its exit status."""
        done = self.qd(*words, "--json")
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def begin(self, *words: str) -> None:
        """Starts `qd` without waiting for its end."""
        self.output(f"{shlex.join(['qd', *words])} >begun.log 2>&1 & echo $! >begun.pid")

    def kill_begun(self) -> None:
        """Kills the `qd` that `begin` started, if it still runs."""
        self.shell("kill -KILL $(cat begun.pid)")

    def apply(self, spec: str) -> None:
        self.write("fleet.toml", spec)
        self.output("qd apply fleet.toml")

    def deploy(self, *words: str, verb: str = "deploy") -> list[dict[str, Any]]:
        """Runs `qd deploy` and returns the result of each host. Checks that the exit status agrees with them."""
        done = self.qd(verb, *words, "--json")
        assert done.stdout, done.stderr
        rows: list[dict[str, Any]] = json.loads(done.stdout)
        assert (done.returncode == 0) == all(row["result"] != "failed" for row in rows), done.stderr
        return rows

    def make_mesh(self, *names: str) -> None:
        """Deploys the mesh `lab` to hosts that are up."""
        rows = self.deploy(*(f"root@{name}" for name in names), "--mesh", "lab")
        assert {row["result"] for row in rows} == {"done"}, rows

    @contextlib.contextmanager
    def using_release(self, version: str) -> Iterator[None]:
        """Makes `qd` the program of a released version, until the block ends."""
        sources = f"/srv/{version}"
        settings = PROFILE.replace("/srv/wheels", sources).replace("/srv/python", f"{sources}/python")
        if not (self.home / version).exists():
            wheels = self.machine.root / "srv" / version
            shutil.copytree(dependency_wheels(pythons=RELEASE_PYTHONS), wheels)
            make_mirror(wheels / "python", RELEASE_PYTHONS[-1])
            with tempfile.TemporaryDirectory() as source:
                build_wheel(code_of(version, Path(source), "."), wheels)
            self.output(settings + INSTALL.format(python="/usr/bin/python3", venv=version))
        profile = (self.home / ".profile").read_text()
        self.write(".profile", f"{profile}{settings}export PATH=~/{version}/bin:$PATH\n")
        try:
            yield
        finally:
            self.write(".profile", profile)

    def python_of(self, node: str) -> Any:
        """Returns what an agent reports about its Python. The page lacks it while the agent is slow to answer."""
        return wait_until(lambda: self.ask("node", node)["node"]["python"], f"{node} answers", 60)

    def left_running(self) -> str:
        """Ends the process that keeps connections. Returns Quarterdeck's other processes and ssh logins on this machine."""
        self.shell("pkill -f '[c]li.background.server'; pidwait -f '[c]li.background.server'")
        return self.shell("pgrep -af '[q]uarterdeck|[a]gent.cli'").stdout

    def states(self) -> dict[str, str]:
        done = self.qd("nodes", "--json")
        return {row["name"]: row["state"] for row in json.loads(done.stdout or "[]")}

    def sees(self, *names: str) -> bool:
        states = self.states()
        return all(states.get(name) in ("alive", "degraded") for name in names)
