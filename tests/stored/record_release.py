"""Records the home and the interface of a released version, for the tests in this folder.

    unshare --net --uts --pid --fork --mount-proc \\
        sh -c 'ip link set lo up; hostname host1; python -m tests.stored.record_release 0.8.0'

Writes `home.tar.xz` and `surface.json` into the folder of that version. The home holds the path of that Python, the
running processes, and lists of packages, mounts and files in /etc. So record it on a fresh system.
"""

import contextlib
import json
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.request
from pathlib import Path

from tests.fleet.stand_in_apt import StandInApt
from tests.stored.piped_headers import TABLE_COMMANDS, piped_headers
from tests.stored.releases import argv, code_of, environment, is_since
from tests.stored.surface import (
    HOST_QUESTIONS_0_4,
    LATER_QUESTIONS,
    QUESTIONS,
    QUESTIONS_0_3,
    QUESTIONS_0_4,
    QUESTIONS_0_6,
    QUESTIONS_0_8,
    answer,
    shape,
)
from tests.waiting import wait_until

HERE = Path(__file__).parent
SPEC = """\
[[daemon]]
name = "web"
command = ["sleep", "86400"]
on = "kind=compute"
grace_s = 2
resources = { cpu = 0.01, memory = "1M" }

[[daemon]]
name = "tired"
command = ["sh", "-c", "echo too tired >&2; exit 3"]

[[chain]]
name = "diary"
replicas = 1

[[artifact]]
name = "motd"
replicas = 1
"""
ALERTS = """
[[alert]]
name = "crashed"
when = "daemons state:crash_looping"
run = ["/bin/true"]

[[alert]]
name = "host down"
when = "fleet state:dead"
to = ["oncall"]
"""
"""Added to the spec since 0.2.0."""
CHECKS = """
[[check]]
name = "shop"
url = "tcp://127.0.0.1:9"
every = "2s"

[[check]]
name = "backup"
heartbeat = "1d"
"""
"""Added to the spec since 0.4.0."""
CHECKS_0_5 = """
[[check]]
name = "api"
url = "http://127.0.0.1:9/status"
every = "2s"
method = "POST"
body = "deep"
headers = { Content-Type = "text/plain" }
absent = "maintenance"
redirects = 0
failures = 1

[[check]]
name = "nas"
heartbeat = "1d"
token = "nas-ping"
good = [0, 24]
pause = { schedule = "0 4 29 2 *", for = "1m", timezone = "UTC" }

[[alert]]
name = "huge disk"
when = "disks size>900000GB"
to = ["oncall"]
"""
"""Added to the spec since 0.5.0."""
SETTINGS_0_6 = """
[[host]]
on = "tag.zone=a"
ignore_services = ["scratch-*"]
never_restart = ["postgresql@*"]
disk_full = 99

[[route]]
to = ["pager"]
severity = "critical"
alerts = ["host down"]
after = "1d"

[[route]]
to = ["pager"]
on = "tag.zone=a"
checks = ["queue*"]
hours = "08:00-22:00"
timezone = "UTC"

[[silence]]
on = "tag.zone=a"
schedule = "0 3 29 2 *"
for = "1m"
timezone = "UTC"

[[alert]]
name = "long queue"
when = "checks state:warning"
severity = "warning"
for = 0
to = ["pager"]

[[check]]
name = "queue"
command = ["sh", "-c", "echo '12 mails wait | mails=12'; exit 1"]
on = "node=n1"
user = "nobody"
every = "2s"
failures = 1
severity = "warning"

[[check]]
name = "wiki"  # paused while it moves
url = "https://127.0.0.1:9/"
tls_name = "wiki.example"
status = ["200-299", 401]
enabled = false
"""
"""Added to the spec since 0.6.0."""
SETTINGS_0_7 = """
[[host]]
on = "all"
check_images = false

[[patch]]
name = "containers"
schedule = "0 4 29 2 *"
timezone = "UTC"
on = "all"
images = ["shop"]
packages = false
"""
"""Added to the spec since 0.7.0."""
SETTINGS_0_8 = """
[[check]]
name = "intranet"
url = "https://127.0.0.1:9/"
ca = "/etc/intranet-ca.pem"
enabled = false

[[alert]]
name = "unrouted"
when = "disks size>800000GB"
to = []

[[host]]
on = "kind=compute,tag.zone=a"
ignore_unwatched = ["both-conditions"]

[[host]]
on = "kind=compute,tag.zone=b"
ignore_unwatched = ["one-condition"]
"""
"""Added to the spec since 0.8.0, in which a comma between two conditions began to mean that both must hold."""
REMOVED_CHECK = """
[[check]]
name = "retired"
url = "tcp://127.0.0.1:9"
every = "2s"
"""
"""A check that has a history but is no longer in the spec, since 0.6.0."""
OTHER_MESH = "edge"
"""Name of a mesh that the stored node has seen and that is down, since 0.6.0."""
PING_TOKEN = "stored-ping-token"
"""Value of the secret `nas-ping`, since 0.5.0."""
PING_ADDRESS = "127.0.0.1:9420"
REPORT_SCHEDULE = "0 8 * * mon"
"""Schedule of the contact `weekly`, since 0.5.0."""
SECRET = "open sesame"
"""Value of the secret `db`, since 0.4.0."""
REPLACED_SECRET = "former-pass-of-the-vault"
"""Former value of the secret `vault`, which the log of the daemon `web` contains, since 0.8.0."""
INVITED_HOST = "guest"
"""Name of a host that joined by an invitation without secrets, and is down, since 0.8.0."""
CHECK_PAGES = "checks.json"
"""Name of the file in the home with the answer of `qd check` for each check, since 0.4.0."""
CHECK_PAGES_0_6 = "checks-0.6.json"
"""Name of the same kind of file for the command check and the removed check, since 0.6.0."""
INCIDENT = "stored.incident"
"""Name of the incident file in the home, since 0.3.0."""
CONSOLE_TOML = 'tag = ["zone=a"]\n[console]\ntheme = "dark"\n'


class ReleasedBuild:
    """Runs the code of a released version with a home of its own."""

    def __init__(self, code: Path, home: Path) -> None:
        self.code = code
        self.home = home
        self.env = environment(code, home)

    def qd(self, *words: str, text: str = "", check: bool = True) -> str:
        done = subprocess.run(
            argv("tui.cli", *words), env=self.env, cwd="/", capture_output=True, text=True, input=text
        )
        if done.returncode and check:
            raise SystemExit(f"qd {' '.join(words)}: exit {done.returncode}: {done.stderr}")
        return done.stdout

    @contextlib.contextmanager
    def agent(self, name: str = "n1", *more: str, mesh: str = "lab", kind: str = "compute"):
        words = ("--mesh", mesh, "--kind", kind, "--name", name, "--bind", "127.0.0.1", "--port", "0")
        budgets = ("--no-mdns", "--cpu-budget", "100", "--mem-budget", "100")
        log = (self.home.parent / "agent.log").open("a")
        process = subprocess.Popen(
            argv("agent.cli", *words, *budgets, *more), env=self.env, cwd="/", stderr=log
        )
        try:
            until = time.monotonic() + 20
            while not list((self.home / "run").glob(f"{mesh}.{name}.json")) and time.monotonic() < until:
                time.sleep(0.1)
            yield process
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(40)

    def wait(self, *words: str, until) -> None:
        wait_until(
            lambda: until(json.loads(self.qd(*words, "--json"))),
            f"qd {' '.join(words)}",
            60,
            step_s=0.5,
            pause_factor=0,
        )


def spec_of(version: str) -> str:
    """Returns the spec that is in force in the home of that version."""
    additions = {
        "0.1.0": SPEC,
        "0.2.0": ALERTS,
        "0.4.0": CHECKS,
        "0.5.0": CHECKS_0_5,
        "0.6.0": SETTINGS_0_6,
        "0.7.0": SETTINGS_0_7,
        "0.8.0": SETTINGS_0_8,
    }
    return "".join(text for first, text in additions.items() if is_since(version, first))


def make_key(folder: Path, name: str) -> Path:
    path = folder / name
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", name, "-f", path], check=True)
    return path.with_name(f"{name}.pub")


def fill_home(qd: ReleasedBuild, folder: Path, version: str) -> dict[str, object]:
    """Creates something of everything that a home can hold. Returns the JSON keys and table headers of the output."""
    later = version != "0.1.0"
    qd.qd("init", "--mesh", "lab")
    (qd.home / "config" / "config.toml").write_text(CONSOLE_TOML)
    spec, motd, old = folder / "fleet.toml", folder / "motd", folder / "old.toml"
    spec.write_text(spec_of(version))
    old.write_text('[[daemon]]\nname = "former"\ncommand = ["sleep", "86400"]\n')
    motd.write_bytes(b"be kind\n" * 400)
    if later:
        (qd.home / "config" / "contacts").mkdir()
        (qd.home / "config" / "contacts" / "oncall").write_text("json://127.0.0.1:9/alerts\n")
    output: dict[str, object] = {}
    flags = []
    if is_since(version, "0.5.0"):
        flags = ["--metrics", PING_ADDRESS]
        apt = StandInApt(folder / "apt")
        apt.offer(2)
        qd.env |= apt.env
    with qd.agent("n1", *flags):
        qd.qd("operators", "grant", str(make_key(folder, "ops2")), "--role", "operate", "--yes")
        qd.qd("operators", "grant", str(make_key(folder, "ops3")), "--role", "admin", "--yes")
        qd.qd("operators", "revoke", "ops3", "--yes")
        if is_since(version, "0.5.0"):
            qd.qd("secrets", "set", "nas-ping", text=PING_TOKEN)
        if is_since(version, "0.6.0"):
            qd.qd("contacts", "add", "pager", "json://127.0.0.1:9/pager", "--no-test")
        qd.qd("apply", str(old), "--yes")
        qd.qd("apply", str(spec), "--yes")
        qd.qd("put", str(motd), "--name", "motd", "--replicas", "1")
        qd.wait("chains", until=lambda rows: any(r["name"] == "diary" and r["held"] for r in rows))
        for line in ("rain", "sun", "rain again"):
            qd.qd("append", "diary", "-", text=line)
        qd.wait("daemons", until=lambda rows: any(r["state"] == "crash_looping" for r in rows))
        found = answer_keys(qd, QUESTIONS)
        if later:
            fill_later_features(qd)
            found |= answer_keys(qd, LATER_QUESTIONS)
        if is_since(version, "0.3.0"):
            fill_features_of_0_3(qd, folder)
            found |= answer_keys(qd, QUESTIONS_0_3)
            found |= answer_keys(qd, {"incident open": ("incident", "open", str(qd.home / INCIDENT))})
        if is_since(version, "0.4.0"):
            fill_features_of_0_4(qd)
            found |= answer_keys(qd, QUESTIONS_0_4 | HOST_QUESTIONS_0_4)
        if is_since(version, "0.5.0"):
            fill_features_of_0_5(qd)
        if is_since(version, "0.6.0"):
            fill_features_of_0_6(qd, folder, spec)
            found |= answer_keys(qd, QUESTIONS_0_6)
            found |= answer_keys(qd, {"apply --check": ("apply", "--check", str(spec))})
        if is_since(version, "0.8.0"):
            fill_features_of_0_8(qd, folder)
            found |= answer_keys(qd, QUESTIONS_0_8)
        if is_since(version, "0.5.0"):
            output["headers"] = {command: piped_headers(command, qd.qd) for command in TABLE_COMMANDS}
        qd.qd("cordon", "n1", "--yes")
        qd.qd("audit", "--export", str(qd.home / "audit"))
    return output | {"answers": found}


def answer_keys(qd: ReleasedBuild, questions: dict[str, tuple[str, ...]]) -> dict[str, object]:
    return {name: shape(answer(qd.qd(*words, "--json", check=False))) for name, words in questions.items()}


def fill_later_features(qd: ReleasedBuild) -> None:
    """Creates what 0.2.0 added: alerts, a silence, a node that is away and a forgotten one."""
    address = json.loads((qd.home / "run" / "lab.n1.json").read_text())["addr"]
    for name in ("away", "forgotten"):
        with qd.agent(name, "--join", address) as process:
            qd.wait("nodes", until=lambda rows, name=name: any(r["name"] == name for r in rows))
            process.kill()
        qd.wait(
            "nodes",
            until=lambda rows, name=name: any(r["name"] == name and r["state"] == "dead" for r in rows),
        )
    qd.qd("forget", "forgotten", "--yes")
    qd.qd("silence", "fleet state:dead", "--for", "24h", "--yes")
    qd.wait("alerts", until=lambda rows: any(r["state"] == "firing" for r in rows))
    qd.qd("run", "n1", "--", "true")


def fill_features_of_0_3(qd: ReleasedBuild, folder: Path) -> None:
    """Creates what 0.3.0 added: a job, an order, a confirmed copy, and an incident file."""
    qd.qd("run", "--rolling", "--yes", "n1", "--", "true")
    qd.qd("cordon", "away", "--when-back", "--yes")
    qd.qd("copy", str(folder / "motd"), f"n1:{folder}/copied", "--confirm", "5m", "--yes")
    qd.qd("confirm", "--yes")
    qd.qd("incident", "--since", "1h", "-o", str(qd.home / INCIDENT))


def fill_features_of_0_4(qd: ReleasedBuild) -> None:
    """Creates what 0.4.0 added: a secret, a contact, the past of a check, and a reported run of a heartbeat."""
    qd.qd("secrets", "set", "db", text=SECRET)
    qd.qd("contacts", "add", "phone", "json://127.0.0.1:9/phone", "--no-test")
    qd.qd("heartbeat", "backup", "--", "echo", "3 files saved")
    states = {"shop": "down", "backup": "up"}
    qd.wait(
        "checks", until=lambda rows: {row["name"]: row["state"] for row in rows}.items() >= states.items()
    )
    for name, state in states.items():
        qd.wait(
            "check",
            name,
            until=lambda page, state=state: any(c["state"] == state for c in page["history"]["changes"]),
        )
    pages = {name: json.loads(qd.qd("check", name, "--json")) for name in states}
    (qd.home / CHECK_PAGES).write_text(json.dumps(pages))


def fill_features_of_0_5(qd: ReleasedBuild) -> None:
    """Creates what 0.5.0 added: a contact with a regular report, and a heartbeat run that was reported by URL."""
    qd.qd("contacts", "add", "weekly", "json://127.0.0.1:9/weekly", "--report", REPORT_SCHEDULE, "--no-test")
    urllib.request.urlopen(f"http://{PING_ADDRESS}/ping/{PING_TOKEN}/24", b"2 files vanished").close()
    qd.wait("check", "nas", until=lambda page: page["state"] == "up")
    qd.wait("check", "api", until=lambda page: page["state"] == "down")


def fill_features_of_0_6(qd: ReleasedBuild, folder: Path, spec: Path) -> None:
    """Creates what 0.6.0 added besides the spec: the history of a removed check, and another mesh that is down."""
    qd.wait("check", "queue", until=lambda page: page["state"] == "warning" and page["history"]["changes"])

    longer_spec = folder / "longer.toml"
    longer_spec.write_text(spec.read_text() + REMOVED_CHECK)
    qd.qd("apply", str(longer_spec), "--yes")
    qd.wait("checks", until=lambda rows: any(row["name"] == "retired" for row in rows))
    qd.wait("check", "retired", until=lambda page: page["state"] == "down" and page["history"]["changes"])
    pages = {name: json.loads(qd.qd("check", name, "--json")) for name in ("queue", "retired")}
    (qd.home / CHECK_PAGES_0_6).write_text(json.dumps(pages))
    qd.qd("apply", str(spec), "--yes")

    other = ReleasedBuild(qd.code, folder / "other")
    other.home.mkdir()
    other.qd("init", "--mesh", OTHER_MESH)
    shutil.copy2(qd.home / "config" / "backbone.key", other.home / "config")
    address = json.loads((qd.home / "run" / "lab.n1.json").read_text())["addr"]
    with other.agent("edge-1", "--backbone", address, mesh=OTHER_MESH, kind="gateway") as process:
        qd.wait("meshes", until=lambda rows: any(row["mesh"] == OTHER_MESH for row in rows))
        process.kill()
    qd.wait("meshes", until=lambda rows: any(row["mesh"] == OTHER_MESH and row["expired"] for row in rows))


def fill_features_of_0_8(qd: ReleasedBuild, folder: Path) -> None:
    """Creates what 0.8.0 added besides the spec: the hash of a replaced secret, a copied folder, a host that a signed
    invitation admitted, and an open invitation."""
    qd.qd("secrets", "set", "vault", text=REPLACED_SECRET)
    with (qd.home / "state/lab/n1/daemons/web/log").open("a") as log:
        log.write(f"opened with {REPLACED_SECRET}\n")
    qd.qd("secrets", "set", "vault", "--yes", text="present-pass-of-the-vault")

    (site := folder / "site").mkdir()
    (site / "index.html").write_text("welcome\n")
    (folder / "served").mkdir()
    qd.qd("copy", str(site), f"n1:{folder}/served/", "--then", "true", "--yes")

    guest = ReleasedBuild(qd.code, folder / INVITED_HOST)
    guest.home.mkdir()
    guest.qd("join", "-", text=json.loads(qd.qd("invite", "--no-secrets", "--json"))["token"])
    with guest.agent(INVITED_HOST, "--tag", "zone=a"):
        qd.wait("nodes", until=lambda rows: any(row["name"] == INVITED_HOST for row in rows))
    qd.qd("invite")


def pack(home: Path, file: Path) -> None:
    """Archives the home without names and times, so that equal content gives equal archives. Leaves out the files that
    only reserve disk space: `reserve`, and since 0.4.0 `reserve.N`, whose random bytes can't be compressed. Also leaves
    out a node's copy of its modules, which each start replaces."""

    def plain(info: tarfile.TarInfo) -> tarfile.TarInfo | None:
        path = Path(info.name)
        if path.stem == "reserve" or path.match("state/*/*/code"):
            return None
        info.uid = info.gid = info.mtime = 0
        info.uname = info.gname = ""
        return info

    with tarfile.open(file, "w:xz", preset=9) as archive:
        archive.add(home, home.name, filter=plain)


def main(version: str) -> None:
    folder = Path(tempfile.mkdtemp(prefix="qd-"))
    to = HERE / version
    to.mkdir(exist_ok=True)
    try:
        surface_files = ["docs/json_keys.py"] if is_since(version, "0.7.0") else []
        qd = ReleasedBuild(code_of(version, folder / "code", *surface_files), folder / "home")
        qd.home.mkdir()
        output = fill_home(qd, folder, version)
        shutil.rmtree(qd.home / "run")
        pack(qd.home, to / "home.tar.xz")
        flags = [] if is_since(version, "0.5.0") else ["--before-0.5"]
        offered = subprocess.run(
            [sys.executable, HERE / "surface.py", *flags],
            env=qd.env,
            capture_output=True,
            text=True,
            check=True,
        )
        surface = {**json.loads(offered.stdout), **output}
        (to / "surface.json").write_text(json.dumps(surface, indent=1, sort_keys=True) + "\n")
    finally:
        print((folder / "agent.log").read_text()[-3000:], file=sys.stderr)
        shutil.rmtree(folder)


if __name__ == "__main__":
    main(sys.argv[1])
