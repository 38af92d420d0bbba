"""Tests of the background process that keeps the code and the connections of commands.

All tests share the hosts `a` and `b` of mesh alpha, and `s` of mesh beta. Each has a new laptop, with a copy of the
desk's folder, on which it runs the real `qd`.
"""

import getpass
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import chdir, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from msgspec.structs import replace

from agent.system.home import make_identity, read_identity
from agent.system.processes.descendants import MARK
from agent.system.processes.process_id import RUN_MARK
from tests.fleet.harness import BIN, copy_code
from tests.fleet.machines import Machine, Site, fingerprint, open_site, restart, wait_for_role
from tests.fleet.sshd import Sshd, ssh_with_settings
from tests.fleet.terminal import Terminal
from tests.free_port import free_port
from tests.needs import need
from tests.waiting import wait_until
from tui.cli.background import launcher
from tui.cli.program import ALIASES, COMMANDS
from tui.keys.known_hosts import KnownHosts, SshLogin

REUSED = "reusing the connection"
NEW_LOGIN = "connecting to 127.0.0.1"


@dataclass
class Hosts:
    site: Site
    a: Machine
    b: Machine
    s: Machine


class Laptop(Machine):
    def command(self, *words: str) -> list[str]:
        return [str(BIN / "qd"), "--home", str(self.home), *words]

    def run(self, *words: str, stdin: str = "", **env: str) -> subprocess.CompletedProcess[str]:
        """Runs `qd -v`, and waits until its pipes are closed."""
        argv = self.command("-v", *words)
        return subprocess.run(
            argv, env=self.env | env, input=stdin, capture_output=True, text=True, timeout=120
        )

    def names(self, *words: str) -> list[str]:
        done = self.run("nodes", "--json", *words)
        assert done.returncode == 0, done.stderr
        return sorted(row["name"] for row in json.loads(done.stdout))

    def processes(self) -> list[psutil.Process]:
        """Returns the background processes and their forks."""
        marker = f"tui.cli.background.server {self.home} "
        return [
            p
            for p in psutil.process_iter(["cmdline"])
            if marker in " ".join([*(p.info["cmdline"] or ()), ""])
        ]

    def warm_up(self, *words: str) -> psutil.Process:
        """Runs `qd nodes` until it needs no login, and returns the background process. A busy machine may take a few."""

        def only_reuses() -> bool:
            log = self.run("nodes", *words).stderr
            return REUSED in log and NEW_LOGIN not in log

        wait_until(only_reuses, "a command that reuses its connections", pause_factor=0)
        wait_until(lambda: len(self.processes()) == 1, "the fork's end")
        return self.processes()[0]

    def customize_python(self, code: str) -> None:
        """Makes each Python of this laptop run `code` at its start."""
        folder = self.home.with_name("site")
        folder.mkdir()
        (folder / "sitecustomize.py").write_text(code)
        self.env["PYTHONPATH"] = str(folder)

    def wait_for_no_process(self) -> None:
        wait_until(lambda: not self.processes(), "the end of the background process")

    @contextmanager
    def running(self, marker: Path) -> Iterator[tuple[subprocess.Popen[str], psutil.Process]]:
        """Runs a program on `a` until the file `marker` is deleted. Yields `qd` and the program."""
        script = f"echo $$ >>{marker}; while [ -e {marker} ]; do sleep 0.05; done; echo finished"
        argv = self.command("run", "a", "--", "sh", "-c", script)
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with subprocess.Popen(argv, env=self.env, text=True, process_group=0, **pipes) as qd:
            try:
                yield qd, psutil.Process(int(wait_until(lambda: marker.exists() and marker.read_text())))
            finally:
                marker.unlink(missing_ok=True)
                qd.kill()


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with open_site(tmp_path_factory.mktemp("site")) as site:
        yield Hosts(site, *site.deploy("a", "b"), *site.deploy("s", mesh="beta"))


@pytest.fixture
def laptop(hosts: Hosts, tmp_path: Path) -> Iterator[Laptop]:
    laptop = Laptop(tmp_path / "laptop")
    shutil.copytree(hosts.site.desk.files.config, laptop.files.config)
    laptop.env |= {"QD_PERSIST": "1", "XDG_RUNTIME_DIR": str(tmp_path)}
    yield laptop
    for process in laptop.processes():
        with suppress(psutil.NoSuchProcess):
            process.kill()


def connections(process: psutil.Process) -> set[tuple[int, int]]:
    return {(each.laddr.port, each.raddr.port) for each in process.net_connections("tcp")}


def has_ended(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


def memory_of(process: psutil.Process) -> Iterator[bytes]:
    regions = re.findall(r"^(\w+)-(\w+) rw", Path(f"/proc/{process.pid}/maps").read_text(), re.MULTILINE)
    with Path(f"/proc/{process.pid}/mem").open("rb", buffering=0) as memory:
        for start, end in regions:
            yield os.pread(memory.fileno(), int(end, 16) - int(start, 16), int(start, 16))


@pytest.mark.main_path
def test_later_commands_reuse_one_connection_to_each_mesh(laptop: Laptop) -> None:
    server = laptop.warm_up()
    assert len(connections(server)) == 2

    done = laptop.run("run", "a", "s", "--json", "--", "sh", "-c", "echo out; exit 7")

    assert done.returncode == 1, done.stderr
    assert [(row["status"], row["stdout"]) for row in json.loads(done.stdout)] == [(7, "out\n")] * 2
    assert laptop.names() == ["a", "b", "s"]


@pytest.mark.parametrize("words", [(), ("--json",), ("--via", "s"), ("--mesh", "beta")])
def test_node_list_is_requested_with_the_probe_and_not_again(laptop: Laptop, words: tuple[str, ...]) -> None:
    laptop.warm_up(*words)

    def needs_no_further_request() -> bool:
        done = laptop.run("nodes", *words)
        assert "alive" in done.stdout or "degraded" in done.stdout, done.stderr
        return "stream nodes" not in done.stderr.partition("using agent")[2]

    wait_until(needs_no_further_request, "a command with one round trip", 20, pause_factor=0)


def test_every_listed_command_exists() -> None:
    assert {*COMMANDS, *ALIASES} >= launcher.COMMANDS


def test_fork_has_the_callers_variables_and_folder_and_leaves_no_state(
    laptop: Laptop, tmp_path: Path
) -> None:
    laptop.warm_up()
    assert json.loads(laptop.run("nodes", QD_JSON="1", QD_MESH="beta").stdout)[0]["name"] == "s"
    assert laptop.run("nodes").stdout.startswith("NODE")
    assert subprocess.run(laptop.command("nodes"), env=laptop.env, capture_output=True).stderr == b""

    for _ in range(2):
        argv = [str(BIN / "qd"), "-v", "nodes", "--home", "laptop"]
        done = subprocess.run(argv, env=laptop.env, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr


def test_process_holds_no_key_stream_lock_or_variable_of_its_caller(laptop: Laptop, tmp_path: Path) -> None:
    script = f"exec 7>{tmp_path}/lock; {shlex.join(laptop.command('nodes'))}"
    laptop.env["TOKEN"] = "a-secret-of-the-caller"
    subprocess.run(["sh", "-c", script], env=laptop.env, capture_output=True, check=True, timeout=120)
    server = laptop.warm_up()
    assert laptop.run("run", "a", "--", "true").returncode == 0

    files = [str(link.readlink()) for link in Path(f"/proc/{server.pid}/fd").iterdir()]
    assert not [file for file in files if file.startswith("pipe:") or file.endswith("/lock")]
    assert server.cwd() == "/" and server.terminal() is None
    key = read_identity(laptop.key, "key")
    seed = key.key.private_bytes(Encoding.Raw, PrivateFormat.Raw, NoEncryption())
    with suppress(PermissionError):  # only root may read the memory where Yama restricts ptrace
        memory = b"".join(memory_of(server))
        assert key.pub in memory
        for secret in (seed, laptop.key.read_bytes().splitlines()[3], laptop.env["TOKEN"].encode()):
            assert secret not in memory


def test_each_key_and_folder_has_its_own_process(hosts: Hosts, laptop: Laptop) -> None:
    server = laptop.warm_up()
    stranger = hosts.site.new_key("stranger")
    assert laptop.run("nodes", "--operator-key", str(stranger)).returncode == 4
    assert laptop.run("nodes", QD_OPERATOR_KEY=str(stranger)).returncode == 4
    (laptop.files.config / "config.toml").write_text(f'operator_key = "{stranger}"\n')
    assert laptop.run("nodes").returncode == 4
    wait_until(lambda: laptop.processes() == [server], "the end of the processes without a connection")

    other = Laptop(laptop.home.with_name("other"))
    shutil.copytree(hosts.site.desk.files.config, other.files.config)
    other.env = laptop.env
    assert REUSED not in other.run("nodes").stderr
    shutil.rmtree(other.home)
    other.wait_for_no_process()


@pytest.mark.parametrize("variables", [{"QD_PERSIST": "0"}, {RUN_MARK: "1"}, {MARK: "1"}])
def test_switch_and_an_agents_programs_neither_start_nor_use_a_process(
    laptop: Laptop, variables: dict[str, str]
) -> None:
    assert laptop.run("nodes", **variables).returncode == 0
    assert not list(laptop.home.parent.glob("quarterdeck-commands-*"))
    laptop.warm_up()
    assert "background process" not in laptop.run("nodes", **variables).stderr


def test_socket_folder_is_private_and_is_not_used_otherwise(laptop: Laptop, tmp_path: Path) -> None:
    del laptop.env["XDG_RUNTIME_DIR"]
    laptop.env["TMPDIR"] = str(tmp_path)
    laptop.warm_up()
    (folder,) = tmp_path.glob("quarterdeck-commands-*")
    assert folder.stat().st_mode & 0o777 == 0o700

    folder.chmod(0o755)
    done = laptop.run("nodes")
    assert done.returncode == 0 and "background process" not in done.stderr


def test_another_user_who_reaches_the_socket_gets_no_fork(laptop: Laptop, tmp_path: Path) -> None:
    need(root=True)
    laptop.warm_up()
    (path,) = tmp_path.glob("quarterdeck-commands-*/*")
    path.chmod(0o777)
    file = os.open(path, os.O_PATH)
    script = f"""if True:
        import os, socket
        os.seteuid(65534)
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        sock.connect("/proc/self/fd/{file}")
        print(sock.recv(16))"""
    assert subprocess.check_output([sys.executable, "-c", script], pass_fds=[file], text=True) == "b''\n"
    os.close(file)


def test_process_ends_after_five_idle_minutes(laptop: Laptop, tmp_path: Path) -> None:
    ahead = tmp_path / "ahead"
    ahead.symlink_to("0")
    laptop.customize_python(
        "import os, time\nread = time.clock_gettime\n"
        f"time.clock_gettime = lambda clock: read(clock) + int(os.readlink('{ahead}'))\n"
    )

    def let_pass(seconds: int) -> None:
        (tmp_path / "next").symlink_to(str(int(ahead.readlink().name) + seconds))
        (tmp_path / "next").replace(ahead)

    laptop.run("nodes")
    wait_until(lambda: any(path.stat().st_mode & 0o400 for path in tmp_path.glob("quarterdeck-commands-*/*")))
    let_pass(300)
    laptop.wait_for_no_process()

    laptop.warm_up()
    for _ in range(2):
        let_pass(240)
        assert REUSED in laptop.run("nodes").stderr
    laptop.warm_up()
    let_pass(300)
    laptop.wait_for_no_process()
    assert not list(tmp_path.glob("quarterdeck-commands-*/*"))


def test_revocation_refuses_the_next_command_and_closes_the_connection(hosts: Hosts, laptop: Laptop) -> None:
    key = hosts.site.new_key("colleague")
    desk = hosts.site.desk
    desk.grant(key, "operate", "--mesh", "alpha")
    wait_for_role([hosts.a.own, hosts.b.own], key, "operate")
    words = ("--operator-key", str(key), "--via", "a")
    server = laptop.warm_up(*words)

    desk.ok("operators", "revoke", fingerprint(key), "--mesh", "alpha", "--via", "a", "--yes")

    assert laptop.run("nodes", *words).returncode == 4
    wait_until(lambda: has_ended(server), "the end of the process")


def test_deleted_or_replaced_key_ends_the_process(laptop: Laptop) -> None:
    laptop.warm_up()
    laptop.key.rename(laptop.home / "key")
    assert "none found" in laptop.run("nodes").stderr
    laptop.wait_for_no_process()

    (laptop.home / "key").rename(laptop.key)
    laptop.warm_up()
    laptop.key.unlink()
    make_identity(laptop.key, "new")
    laptop.wait_for_no_process()
    assert laptop.run("nodes").returncode == 4


def test_key_that_left_the_ssh_agent_gets_no_connection(
    laptop: Laptop, hosts: Hosts, socket_folder: Path
) -> None:
    need("ssh-agent", "ssh-keygen")
    key = socket_folder / "rsa"
    subprocess.run(["ssh-keygen", "-q", "-t", "rsa", "-b", "2048", "-N", "", "-f", key], check=True)
    hosts.site.desk.grant(key, "admin", "--mesh", "beta")
    laptop.key.unlink()
    laptop.env["SSH_AUTH_SOCK"] = str(socket_folder / "agent")
    with subprocess.Popen(
        ["ssh-agent", "-D", "-a", socket_folder / "agent"], stdout=subprocess.DEVNULL
    ) as agent:
        try:
            wait_until((socket_folder / "agent").exists)
            subprocess.run(["ssh-add", "-q", hosts.site.new_key("unknown"), key], env=laptop.env, check=True)
            laptop.warm_up("--via", "s")
            assert laptop.run("run", "s", "--via", "s", "--", "true").returncode == 0

            subprocess.run(["ssh-add", "-q", "-d", key], env=laptop.env, check=True)
            assert laptop.run("nodes", "--via", "s").returncode == 4
        finally:
            agent.kill()


def test_host_that_is_no_longer_known_at_that_address_is_not_reused(laptop: Laptop) -> None:
    laptop.warm_up("--via", "s")
    known = KnownHosts(laptop.files)
    known.add(replace(known.of("beta")[0], addr=("127.0.0.1", free_port())))
    assert laptop.run("nodes", "--via", "s").returncode == 3


def test_frozen_or_restarted_host_costs_one_probe_and_nothing_runs_twice(
    hosts: Hosts, laptop: Laptop, tmp_path: Path
) -> None:
    laptop.warm_up("--mesh", "alpha")
    by_name = {"a": hosts.a.own, "b": hosts.b.own}
    connected = by_name.pop(KnownHosts(laptop.files).of("alpha")[0].name)
    (other,) = by_name
    connected.signal(signal.SIGSTOP)
    try:
        done = laptop.run("run", other, "--mesh", "alpha", "--", "sh", "-c", f"echo ran >>{tmp_path}/runs")
    finally:
        connected.signal(signal.SIGCONT)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("did not respond to 'hello' within 0.7 s") <= 1
    assert (tmp_path / "runs").read_text() == "ran\n"

    laptop.warm_up("--via", "s")
    restart(hosts.s.own)
    assert laptop.names("--via", "s") == ["s"]


@pytest.mark.parametrize("words", [("confirm", "--dry-run"), ("doctor",), ("operators",)])
def test_commands_that_test_access_open_their_own_connections(laptop: Laptop, words: tuple[str, ...]) -> None:
    laptop.warm_up()
    log = laptop.run(*words).stderr
    assert NEW_LOGIN in log and "background process" not in log


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
def test_stopped_or_killed_process_is_replaced(laptop: Laptop, number: int) -> None:
    server = laptop.warm_up()
    server.send_signal(number)
    assert laptop.names() == ["a", "b", "s"]
    wait_until(lambda: REUSED in laptop.run("nodes").stderr, "a new process", pause_factor=0)
    with suppress(psutil.NoSuchProcess):
        server.resume()
    wait_until(lambda: has_ended(server), "the end of the old process")


def test_process_that_starts_slowly_is_kept(laptop: Laptop, tmp_path: Path) -> None:
    gate, forks = tmp_path / "gate", tmp_path / "forks"
    laptop.customize_python(f"""if True:
        import os, sys, time
        if "tui.cli.background.server" in sys.orig_argv:
            os.register_at_fork(before=lambda: open("{forks}", "ab", buffering=0).write(b"x"))
            while not os.path.exists("{gate}"):
                time.sleep(0.05)""")
    laptop.run("nodes")
    (path,) = tmp_path.glob("quarterdeck-commands-*/*")
    first = path.stat()

    assert laptop.names() == ["a", "b", "s"]
    assert path.stat().st_mtime_ns == first.st_mtime_ns

    # A fork for the command that gave up would count as the first command, after which the process would end.
    gate.touch()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock, chdir(path.parent):
        sock.connect(path.name)
        assert sock.recv(16)
    assert forks.read_text() == "x"


def test_process_that_never_gets_ready_is_replaced(laptop: Laptop, tmp_path: Path) -> None:
    server = laptop.warm_up()
    server.suspend()
    (path,) = tmp_path.glob("quarterdeck-commands-*/*")
    path.chmod(launcher.STARTING_MODE)
    os.utime(path, (0, 0))
    wait_until(lambda: REUSED in laptop.run("nodes").stderr, "a new process", pause_factor=0)


def test_process_of_another_build_is_replaced(laptop: Laptop, tmp_path: Path) -> None:
    laptop.env["PYTHONPATH"] = str(copy_code(tmp_path / "code"))
    server = laptop.warm_up()
    with (tmp_path / "code/tui/cli/common.py").open("a") as module:
        module.write("print_text = lambda text: print('new build')\n")
    assert laptop.run("nodes").stdout == "new build\n"
    wait_until(lambda: has_ended(server), "the end of the old process")


def test_commands_run_while_another_has_the_connection(laptop: Laptop, tmp_path: Path) -> None:
    laptop.warm_up()
    with laptop.running(tmp_path / "marker") as (qd, _):
        argv = laptop.command("nodes", "--json")
        others = [subprocess.Popen(argv, env=laptop.env, stdout=subprocess.PIPE) for _ in range(3)]
        assert [len(json.loads(other.communicate(timeout=120)[0])) for other in others] == [3] * 3
        (tmp_path / "marker").unlink()
        assert "finished" in qd.communicate(timeout=120)[0]
    assert len(connections(laptop.warm_up())) == 2


@pytest.mark.parametrize(
    ("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, -15), (signal.SIGKILL, -9)]
)
def test_signal_to_the_launcher_stops_the_remote_program(
    laptop: Laptop, tmp_path: Path, number: int, status: int
) -> None:
    laptop.warm_up()
    with laptop.running(tmp_path / "marker") as (qd, program):
        qd.send_signal(number)
        errors = qd.communicate(timeout=120)[1]
        assert qd.returncode == status
        assert ("interrupted: stopped on a" in errors) == (number == signal.SIGINT)
        wait_until(lambda: has_ended(program), "the end of the remote program")
    assert laptop.names() == ["a", "b", "s"]


def test_killed_process_never_makes_a_command_run_twice(laptop: Laptop, tmp_path: Path) -> None:
    laptop.warm_up()
    with laptop.running(tmp_path / "marker") as (qd, program):
        for process in laptop.processes():
            process.kill()
        errors = qd.communicate(timeout=120)[1]
        assert qd.returncode == 1 and "was killed" in errors
        assert (tmp_path / "marker").read_text() == f"{program.pid}\n"


def test_closed_pipe_ends_a_following_command(laptop: Laptop) -> None:
    laptop.warm_up()
    script = f"{shlex.join(laptop.command('events', '--follow'))} | head -n 1"
    assert subprocess.run(script, shell=True, env=laptop.env, capture_output=True, timeout=120).stdout


def test_terminal_asks_for_the_passphrase_and_a_suspended_question_reads_nothing(
    hosts: Hosts, laptop: Laptop, tmp_path: Path
) -> None:
    need("ssh-keygen")
    subprocess.run(["ssh-keygen", "-q", "-p", "-a", "1", "-N", "sesame", "-f", laptop.key], check=True)
    nodes = shlex.join(laptop.command("nodes", "--via", "s"))
    with Terminal(["bash", "--norc", "-i"], laptop.env) as terminal:
        for word in ("first", "second", "third"):
            terminal.keys(f"clear; {nodes}; echo {word}=$?", "Enter")
            terminal.shows("passphrase of")
            terminal.keys("sesame", "Enter")
            assert "sesame" not in terminal.shows(f"{word}=0", "alive")

        terminal.keys(f"clear; {nodes}", "Enter")
        terminal.shows("passphrase of")
        terminal.keys("C-z")
        terminal.shows("Stopped")
        terminal.keys("bg; wait; echo waited=$?", "Enter")
        terminal.shows("waited=0")
        terminal.keys("echo shell=$((6*7))", "Enter")
        terminal.shows("shell=42")
        terminal.keys("clear; fg", "Enter")
        terminal.shows_not("shell=42")
        terminal.keys("sesame", "Enter")
        terminal.shows("alive")


def test_connection_through_ssh_is_kept_and_ends_with_the_process(laptop: Laptop, tmp_path: Path) -> None:
    with Sshd(tmp_path / "sshd") as sshd:
        (tmp_path / "known").write_text(f"[127.0.0.1]:{sshd.port} {sshd.host_key}\n")
        (tmp_path / "config").touch()
        laptop.env["PATH"] = f"{ssh_with_settings(tmp_path)}:{laptop.env['PATH']}"
        options = (
            f"Port={sshd.port}",
            f"IdentityFile={sshd.key}",
            f"UserKnownHostsFile={tmp_path / 'known'}",
        )
        known = KnownHosts(laptop.files)
        (host,) = known.of("beta")
        login = SshLogin(
            to="127.0.0.1", user=getpass.getuser(), options=options, python=sys.executable, agent=host.addr
        )

        def reuses_ssh() -> bool:
            known.add(replace(host, addr=("127.0.0.1", free_port()), login=login))
            done = laptop.run("nodes", "--via", "s")
            assert done.returncode == 0, done.stderr
            return f"{REUSED} to ssh" in done.stderr

        def ssh_processes() -> list[psutil.Process]:
            return [p for p in psutil.process_iter(["cmdline"]) if options[1] in (p.info["cmdline"] or ())]

        wait_until(reuses_ssh, "a command that reuses the ssh login", pause_factor=0)
        shutil.rmtree(laptop.home)
        laptop.wait_for_no_process()
        wait_until(lambda: not ssh_processes(), "the end of ssh")
