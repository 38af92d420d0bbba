"""Gives a marked secret to every source of outside text, and searches everything that agents store or send for it."""

import asyncio
import contextlib
import gzip
import json
import os
import pwd
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from agent.host.kernel_log import parse_record
from agent.jobs.host_reboot import last_line
from agent.protocol.lists import LISTS
from agent.system.runtime.tasks import cause_text
from agent.text.masking import Source, remember_secret
from tests.agent.host.services.fake_engine import FakeEngine, container_engine
from tests.agent.host.services.systemd.exported import exported
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import ROOT, Fleet, closed_port
from tests.fleet.stand_in_apt import StandInApt
from tests.fleet.test_secrets import set_secret, values_on
from tests.needs import needs
from tests.waiting import wait_until
from tui.ops.copy_diff import masked_line

MARK = "pl4nted"
SECRET = f"{MARK} first|{MARK} second\n{MARK} third"
"""Has a space, a vertical bar and two lines, at which readers split text. No pattern takes it for a password."""
LINE = SECRET.splitlines()[0]
TYPED_SECRET = "typ3d-value"
"""A secret that an operator also wrote into the spec and a setting, which are stored as they were written."""
TOKEN = f"{MARK}-token"
RAW_FILES = (
    "*/daemons/*/log",  # a daemon writes to its own log
    "*/commands/*/output.*",  # `qd run` gets the output as it is
    "*/jobs/*/command/output.*",
    "*/patches.json",  # the cache of the process that runs apt
)
"""Files that a program writes without the agent. They stay on their host."""

SPEC = """
[[daemon]]
name = "logger"
command = ["sh", "-c", "exec sh -c 'while {leak} DAEMON_LOG; do sleep 1; done' COMMAND_LINE \\"$DB\\""]
secrets = {{ DB = "db" }}
on = "node=a"

[[daemon]]
name = "crasher"
command = ["sh", "-c", "{leak} QUOTED_LOG; exit 3"]
on = "node=a"

[[daemon]]
name = "reporter"
command = ["{python}", "{folder}/report_health.py"]
readiness = "sd_notify"
on = "node=a"

[[daemon]]
name = "probed"
command = ["sleep", "600"]
health = {{ exec = ["sh", "-c", "{leak} DAEMON_COMMAND; exit 1"], interval_s = 1, timeout_s = 60 }}
on = "node=a"

[[check]]
name = "queue"
command = ["sh", "-c", "{leak} COMMAND_CHECK; exit 2"]
on = "node=a"
user = "{user}"
every = "2s"
timeout = "1m"

[[check]]
name = "api"
url = "http://127.0.0.1:{closed_port}/CHECK_URL/{typed_secret}"
on = "node=a"
every = "2s"

[[check]]
name = "backup"
heartbeat = "1d"

[[check]]
name = "nas"
heartbeat = "1d"
token = "nas-ping"

[[check]]
name = "far"
heartbeat = "1d"

[[alert]]
name = "check failed"
to = ["{receiver}"]

[[alert]]
name = "by program"
when = "checks name:queue state:down"
run = ["sh", "-c", "{leak} ALERT_PROGRAM >&2; exit 1"]
"""
REPORT_HEALTH = f"""
import os, socket, time
address = os.environ["NOTIFY_SOCKET"].replace("@", "\\0", 1)
report = "READY=1\\nX_QD_HEALTH=unhealthy:DAEMON_STATUS {LINE}"
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(report.encode(), address)
time.sleep(600)
"""


@dataclass
class Site:
    """Two agents that hold the secrets. Only `a` runs programs, and `b` keeps copies."""

    fleet: Fleet
    folder: Path
    receiver: AlertReceiver
    engine: FakeEngine

    def leak(self, source: Source, status: int = 1) -> list[str]:
        """Returns a command that prints each line of the secret after the source's name, and fails."""
        return ["sh", "-c", f"{self.folder}/leak {source.name}; exit {status}"]

    def qd(self, *words: str) -> str:
        done = self.fleet.qd(words[0], "--via", "a", *words[1:])
        return done.stdout + done.stderr

    def shows(self, *words: str) -> Callable[[], str]:
        return lambda: self.qd(*words)


Shown = Callable[[], str]
"""Returns the text in which a source's name has to appear, followed by the masked secret."""


def feed_container_log(site: Site) -> Shown:
    site.engine.log = [(1, f"2026-01-02T03:04:05Z CONTAINER_LOG {LINE}\n".encode())]
    return site.shows("logs", "a/container:box")


def feed_container_state(site: Site) -> Shown:
    site.engine.state["Health"] = {"Status": "unhealthy", "Log": [{"Output": f"CONTAINER_STATE {LINE}"}]}
    return site.shows("services", "a", "--all", "--json")


def feed_job_output(site: Site) -> Shown:
    site.qd("run", "--rolling", "--settle", "0", "a", "--", *site.leak(Source.JOB_OUTPUT))
    return site.shows("jobs", "--json")


def feed_failed_command(site: Site) -> Shown:
    done = site.fleet.qd("run", "--json", "a", "--", *site.leak(Source.FAILED_COMMAND))
    assert LINE in done.stdout, "an admin gets the output of the command as it is"
    return site.shows("logs", f"a/run:{json.loads(done.stdout)[0]['op_id']}")


def feed_undo_command(site: Site) -> Shown:
    undo = f"sh -c '{site.leak(Source.UNDO_COMMAND)[-1]}'"
    site.qd("run", "a", "--confirm", "10s", "--undo", undo, "--", "true")
    return site.shows("events", "--json")


def feed_heartbeat(site: Site) -> Shown:
    site.qd("heartbeat", "backup", "--", *site.leak(Source.HEARTBEAT))
    address = site.fleet.agents["a"].wait("metrics.ready")["addr"]
    body = f"HEARTBEAT {LINE} by {TOKEN}".encode()
    urllib.request.urlopen(f"http://{address}/ping/{TOKEN}/fail", body, timeout=60).close()
    site.receiver.wait("HEARTBEAT ••• by •••")
    return lambda: site.receiver.wait("backup")["message"]


def feed_notification(site: Site) -> Shown:
    """Fails a heartbeat on a host that holds no secrets. This runs last, because that host's reason has the secret."""
    limited = site.fleet.agent("limited", "--max-role", "operate", join=site.fleet.agents["a"]).start()
    limited.wait("node.ready")

    def report() -> str:
        site.fleet.qd("heartbeat", "--via", "limited", "far", "--", *site.leak(Source.NOTIFICATION))
        return str(site.receiver.received)

    return report


def feed_incident_file(site: Site) -> Shown:
    site.qd("run", "a", "--", "true", "INCIDENT_FILE", TYPED_SECRET)

    def collect() -> str:
        file = site.folder / "incident"
        file.unlink(missing_ok=True)
        site.qd("incident", "--since", "10m", "-o", str(file))
        return gzip.decompress(file.read_bytes()).decode()

    return collect


def feed_logged_event(site: Site) -> Shown:
    site.qd("run", "a", "--confirm", "1h", "--undo", "true", "--", "true", "LOGGED_EVENT", TYPED_SECRET)
    site.qd("confirm", "--force", "--yes")
    return lambda: "\n".join(site.fleet.agents["a"].lines)


def in_this_process(read: Callable[[str], object], source: Source) -> Callable[[Site], Shown]:
    """Returns a feed that calls the source's reader directly, where a test can't make a real agent read the text."""

    def feed(site: Site) -> Shown:
        remember_secret(SECRET.encode())
        return lambda: str(read(f"{source.name} {LINE}"))

    return feed


FEEDS: dict[Source, Callable[[Site], Shown]] = {
    Source.DAEMON_LOG: lambda site: site.shows("logs", "a/logger"),
    Source.QUOTED_LOG: lambda site: site.shows("failures", "--json"),
    Source.DAEMON_STATUS: lambda site: site.shows("daemons", "--all", "--json"),
    Source.DAEMON_COMMAND: lambda site: site.shows("daemons", "--all", "--json"),
    Source.COMMAND_LINE: lambda site: site.shows("top", "a", "--by", "mem", "--limit", "500", "--json"),
    Source.COMMAND_CHECK: lambda site: lambda: str(site.receiver.received),
    Source.CHECK_URL: lambda site: site.shows("checks", "--json"),
    Source.ALERT_PROGRAM: lambda site: site.shows("failures", "--json"),
    Source.UNIT_LOG: lambda site: site.shows("logs", "a/journal"),
    Source.PACKAGE_MANAGER: lambda site: site.shows("patches", "--json"),
    Source.SETTING: lambda site: site.shows("config", "a", "--json"),
    Source.UNDO_COMMAND: feed_undo_command,
    Source.CONTAINER_LOG: feed_container_log,
    Source.CONTAINER_STATE: feed_container_state,
    Source.JOB_OUTPUT: feed_job_output,
    Source.FAILED_COMMAND: feed_failed_command,
    Source.HEARTBEAT: feed_heartbeat,
    Source.LOGGED_EVENT: feed_logged_event,
    Source.INCIDENT_FILE: feed_incident_file,
    Source.KERNEL_LOG: in_this_process(
        lambda text: parse_record(f"3,1,1,-;{text}".encode(), 0), Source.KERNEL_LOG
    ),
    Source.HOST_COMMAND: in_this_process(last_line, Source.HOST_COMMAND),
    Source.COPY_DIFF: in_this_process(masked_line, Source.COPY_DIFF),
    Source.MESSAGE: in_this_process(lambda text: cause_text(KeyError(text)), Source.MESSAGE),
    Source.NOTIFICATION: feed_notification,
}
"""For each source, a function that makes it produce the secret, unless the spec or a stand-in already does."""

UNMASKED_MODULES = {
    "agent/host/services/listening_ports.py": "only compares the addresses that `ss` prints",
    "agent/exec/command_monitor.py": "writes a command's output to its files",
    "agent/exec/copy_session.py": "returns the output of `--then`, which an admin gets as it is",
    "agent/exec/remote_command.py": "returns the output of `qd run`, which an admin gets as it is",
    "agent/exec/running_commands.py": "passes output to `failed_commands`, which masks it",
    "agent/exec/ssh_console/console_process.py": "runs the console, which gets masked text",
    "agent/host/changes/host_watch.py": "parses names of packages",
    "agent/host/disks/space_probes.py": "parses numbers",
    "agent/host/hardware/programs.py": "runs tools that describe drives",
    "agent/host/services/systemd/unit_sources.py": "parses names of packages",
    "agent/host/timers/crontabs.py": "runs in a process without secrets; `timer_list` masks the commands",
    "agent/images/logins.py": "parses logins, and quotes no output",
    "agent/images/update/engines.py": "runs in a process without secrets; `UpdatePlan` masks its errors",
    "agent/jobs/cluster_health.py": "quotes output only through `last_line`, which masks it",
    "agent/jobs/host_turn.py": "quotes output only through `last_line`, which masks it",
    "agent/jobs/patch_turn.py": "parses states of units",
    "agent/mesh/network/probe/ping.py": "quotes no output",
    "agent/patches/manager.py": "runs in a process without secrets; `package_state` masks its errors",
    "agent/system/home/hanging.py": "starts an agent",
    "agent/system/home/spawn.py": "starts an agent",
    "agent/system/processes/run_program.py": "returns output to the modules that this test checks",
    "agent/system/network/interfaces.py": "parses addresses",
}
"""Modules that run a program and don't mask, each with the reason."""
RUNS_PROGRAM = re.compile(
    r"\b(run_program|run_quietly|run_to_end|start_program|open_output|last_output"
    r"|subprocess\.(run|Popen|check_output)|os\.execvpe|create_subprocess_\w+)[(,]"
)


def source_files() -> dict[str, str]:
    paths = [*ROOT.glob("agent/**/*.py"), *ROOT.glob("tui/**/*.py")]
    return {str(path.relative_to(ROOT)): path.read_text() for path in paths}


@pytest.mark.main_path
def test_every_source_has_a_feed() -> None:
    assert set(Source) - FEEDS.keys() == set(), "add a feed that gives the secret to this source"


@pytest.mark.main_path
def test_module_that_runs_a_program_masks_its_output_or_has_a_reason() -> None:
    unmasked = {
        name
        for name, code in source_files().items()
        if name.startswith("agent/") and RUNS_PROGRAM.search(code) and "Source." not in code
    }
    assert unmasked == UNMASKED_MODULES.keys(), "mask the output with a new Source, or give a reason"


@pytest.mark.main_path
def test_only_the_masker_marks_text_as_masked() -> None:
    marking = [
        name for name, code in source_files().items() if re.search(r"""\bMasked\(|cast\("?Masked""", code)
    ]
    assert marking == ["agent/text/masking.py"]


def write_programs(folder: Path) -> dict[str, str]:
    """Writes the programs that print the secret. Returns the environment in which an agent finds the stand-ins."""
    apt = StandInApt(folder / "bin")
    journal_entry = folder / "journal-entry"
    journal_entry.write_bytes(exported({"MESSAGE": f"UNIT_LOG {SECRET}".encode()}))
    scripts = {
        "leak": "\n".join(f'echo "$1 {line}"' for line in SECRET.splitlines()),
        "bin/journalctl": f"cat {journal_entry}",
    }
    for name, script in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    apt_get = folder / "bin/apt-get"
    apt_get.write_text(
        apt_get.read_text().replace(f'cat "{apt.pending}"', f"echo 'E: PACKAGE_MANAGER {LINE}'; exit 100")
    )
    (folder / "report_health.py").write_text(REPORT_HEALTH)
    return apt.env


def start_agents(site: Site) -> None:
    """Starts the agents with the secrets already on their disks, as after a restart, and applies the spec."""
    fleet = site.fleet
    agents = fleet.boot("a", "b", flags=("--metrics", "0", "--log-level", "debug"))
    for name, value in (("db", SECRET), ("typed", TYPED_SECRET), ("nas-ping", TOKEN)):
        assert set_secret(fleet, name, value.encode()).returncode == 0
    wait_until(lambda: all(len(values_on(agent)) == 3 for agent in agents), "both hosts hold the secrets")
    agents[0].stop()
    agents[0].env |= write_programs(site.folder)
    agents[0].argv += ["--never-restart", f"SETTING-{TYPED_SECRET}"]
    agents[0].start().wait("node.ready")
    spec = SPEC.format(
        leak=site.folder / "leak",
        folder=site.folder,
        python=sys.executable,
        user=pwd.getpwuid(os.geteuid()).pw_name,
        closed_port=closed_port(),
        typed_secret=TYPED_SECRET,
        receiver=site.receiver.url,
    )
    (site.folder / "spec.toml").write_text(spec)
    applied = fleet.qd("apply", str(site.folder / "spec.toml"), "--yes")
    assert applied.returncode == 0, applied.stderr


def wait_until_masked(site: Site, source: Source) -> None:
    """Feeds a source, and waits until its text arrives. A search for the secret proves nothing before that."""
    shown = FEEDS[source](site)
    masked = re.compile(rf"{source.name}\W+•••")

    def failure() -> str:
        found = re.findall(rf"{source.name}.{{0,80}}", shown())
        return f"{source.name} with a masked secret; found {found or shown()[-500:]}"

    wait_until(lambda: masked.search(unescaped(shown())), failure, 120, step_s=0.5)
    assert MARK not in shown(), source


def unescaped(text: str) -> str:
    return text.replace("\\u2022", "•")


def responses(site: Site) -> Iterator[tuple[str, str]]:
    """Yields every list and page for an admin and for an observer, each with a label."""
    key = site.folder / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "eye", "-f", key], check=True)
    assert (
        site.fleet.qd("operators", "grant", f"{key}.pub", "--role", "observe", "--via", "b").returncode == 0
    )
    agent = site.fleet.agents["b"]
    for name, spec in LISTS.items():
        # An admin gets every field that any role gets.
        yield (
            f"list {name}",
            str(site.fleet.ask(agent, lambda client, spec=spec: client.fetch(spec)).wire_form().rows),
        )
    observer = ("--via", site.fleet.addr(agent), "--operator-key", str(key))
    for page in ("status", "checks", "alerts", "failures", "events", "audit", "node a"):
        words = (*page.split(), "--json")
        yield f"{page} for an admin", site.fleet.qd(*words, "--via", "b").stdout
        yield (
            f"{page} for an observer",
            site.fleet.qd(*words, *observer, home=site.folder / "observer").stdout,
        )
    yield "search", str(site.fleet.qd_json("search", MARK[1:], "--via", "b"))


def stored_files(home: Path) -> Iterator[tuple[str, str]]:
    for path in home.rglob("*"):
        is_raw = any(path.match(pattern) for pattern in RAW_FILES)
        if path.is_file() and not is_raw:
            with contextlib.suppress(FileNotFoundError):
                yield str(path), path.read_bytes().decode(errors="replace")


def search_everywhere(site: Site) -> None:
    start_agents(site)
    for source in FEEDS:
        if source is not Source.NOTIFICATION:
            wait_until_masked(site, source)
    copies = site.fleet.home / "state/alpha/b/last_copies"
    wait_until(lambda: "DAEMON_LOG •••" in str(list(stored_files(copies))), "the copy of the daemon's log")

    places = dict(responses(site)) | dict(stored_files(site.fleet.home))
    assert [place for place, text in places.items() if not text and not place.startswith("/")] == []
    assert [place for place, text in places.items() if MARK in text] == []

    wait_until_masked(site, Source.NOTIFICATION)
    logs = [line for name in "ab" for line in site.fleet.agents[name].lines]
    sent = [str(notification) for notification in site.receiver.received]
    assert [text for text in (*logs, *sent) if MARK in text or TYPED_SECRET in text] == []


@pytest.mark.fleet
@needs("ssh-keygen")
def test_secret_from_any_source_is_in_no_notification_list_log_or_state_file(
    fleet: Fleet, tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def with_container_engine(receiver: AlertReceiver) -> None:
        async with container_engine(socket_folder, monkeypatch, timeout_s=600) as engine:
            fleet.env |= {name: os.environ[name] for name in ("DOCKER_HOST", "DBUS_SYSTEM_BUS_ADDRESS")}
            await asyncio.to_thread(search_everywhere, Site(fleet, tmp_path, receiver, engine))

    with AlertReceiver() as receiver:
        asyncio.run(with_container_engine(receiver))
