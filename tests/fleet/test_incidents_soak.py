"""Incidents that a person on call solves in the console alone, on a wide and a small screen and in `qd --plain`. Prints the
number of keys until the cause was on the screen, and until it was cured."""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from tests.fleet.incident_site import SLEEPS, SPEC, Site, daemon
from tests.fleet.namespaces import lan
from tests.fleet.terminal import Terminal
from tests.waiting import wait_until

pytestmark = [pytest.mark.fleet, pytest.mark.soak, pytest.mark.timeout(400)]

Step = tuple[str, str]
"""Keys that are pressed, and a text that is on the screen then."""
SPEC_BACK: tuple[Step, ...] = (
    ("E", "b roll back to previous"),
    ("b", "Enter apply"),
    ("Enter", "apply mesh"),
)
"""Goes back to the spec before the present one."""
SPEC_BACK_OF_TWO: tuple[Step, ...] = (*SPEC_BACK[:1], ("b", "Type 2"), ("2", ""), ("Enter", "apply mesh"))
"""The same where two programs stop, which the console wants to have confirmed."""
NAMED_KEYS = ("Enter", "Escape", "Down")


def typed(line: str, then: str = "") -> tuple[Step, ...]:
    """Returns the steps that type a line into `qd --plain`."""
    return ((line, ""), ("Enter", then))


def confirmed(command: str) -> tuple[Step, ...]:
    """Returns the steps that type a command into `qd --plain`, and answer its question with yes."""
    return (*typed(command, "[y/N]"), *typed("y"))


PLAIN_SPEC_BACK = confirmed("apply --restore previous")


@dataclass(frozen=True)
class Incident:
    """`begin` causes it. `cause` are texts that a person needs to see to know the cause, after the keys `know` in a console
    that was opened just now. `cure` are the keys that follow, until `well`."""

    name: str
    begin: Callable[[Site], object]
    cause: tuple[str, ...]
    well: Callable[[Site], bool]
    know: tuple[Step, ...] = ()
    cure: tuple[Step, ...] = ()
    by_hand: Callable[[Site], object] = lambda site: None
    """Repair outside the console: plug in a cable, correct a clock."""
    plain_know: str = ""
    """Line for `qd --plain` that prints the cause, if the summary doesn't have it."""
    plain_cause: tuple[str, ...] = ()
    """Texts in `qd --plain`, if they differ from `cause`."""
    plain_cure: tuple[Step, ...] = ()
    operator_key: str = ""
    """Name of a key other than the one of the home."""
    mesh: str = "alpha"
    """Mesh that the console shows first; empty for all."""


def spec_with(*daemons: str) -> Callable[[Site], None]:
    """Applies a spec with further daemons."""
    return lambda site: site.apply(SPEC + "".join(daemons))


def is_alive(name: str) -> Callable[[Site], bool]:
    return lambda site: site.node(name)["state"] == "alive"


def no_longer_wanted(name: str) -> Callable[[Site], bool]:
    return lambda site: not any(row["name"] == name for row in site.rows("daemons", "--all"))


def kill_host_with_a_program(site: Site) -> None:
    site.apply(SPEC + daemon("mover", f"echo here; {SLEEPS}", "node=web-1,job-1", "count = 1"))
    wait_until(lambda: site.runs("mover"), "the program runs")
    (row,) = [row for row in site.rows("daemons") if row["name"] == "mover"]
    homes = [host.fleet.home for name, host in site.hosts.items() if name != row["node"]]

    def is_copied() -> bool:
        files = [file for home in homes for file in home.glob("state/*/*/chains.db*")]
        return any(re.search(rb"mover.state.running", file.read_bytes()) for file in files)

    wait_until(is_copied, "other hosts know what it runs")
    site.pull_plug(row["node"])


def leave_one_copy(site: Site) -> None:
    file = site.base / "orders.sql"
    file.write_text("x" * 5000)
    site.qd("put", str(file), "--replicas", "2")
    held = wait_until(
        lambda: next((r for r in site.rows("chains") if r["name"] == file.name and r["held"] == 2), None),
        "two copies",
    )
    site.pull_plug(next(name for name in held["holders"] if name != "gate"))


def forget_a_cordon(site: Site) -> None:
    site.qd("cordon", "job-1")
    site.apply(SPEC + daemon("report", SLEEPS, "node=job-1"))


def silence_one_of_two(site: Site) -> None:
    alert = '[[alert]]\nname = "fails"\nwhen = "daemons trouble:yes"\nrun = ["true"]\n'
    site.apply(
        SPEC
        + alert
        + daemon("noisy", "echo known trouble; exit 1", "node=web-1")
        + daemon("import", "echo disk quota exceeded; exit 1", "node=job-1")
    )
    site.qd("silence", "daemons name:noisy", "--for", "2h")


def change_code(site: Site) -> None:
    source = site.code / "agent" / "system" / "network" / "addresses.py"
    source.write_text(source.read_text() + "\n# changed\n")
    wait_until(lambda: site.node("job-1")["fresh"] is False, "job-1 is stale")


def fail_twice(site: Site) -> None:
    site.apply(SPEC + daemon("feed", "echo no space left on device; exit 1", "node=job-1"))
    site.pull_plug("web-2")


def fail_in_another_mesh(site: Site) -> None:
    site.apply(daemon("cache", f"echo fine; {SLEEPS}", "node=cache-1"), "beta")
    wait_until(lambda: site.runs("cache"), "the program runs")
    site.apply(daemon("cache", "echo no such volume: data; exit 1", "node=cache-1"), "beta")


def miss_a_file(site: Site) -> None:
    (site.base / "mail.web-1").write_text("secret")
    script = f"cat {site.base}/mail.$QD_NODE_NAME && {SLEEPS}"
    site.apply(SPEC + daemon("mail", script, "tag.role=web", "all = true"))


FIRST_ERROR = (
    "echo ERROR disk sda1 is failing; i=0; while [ $i -lt 3000 ]; do i=$((i+1)); "
    "echo ERROR request $i failed; done; while sleep 1; do echo ERROR request failed; done"
)

INCIDENTS = [
    Incident(
        "a host is dead; its program moves",
        kill_host_with_a_program,
        ("dead", "ran mover", "host down"),
        lambda site: site.runs("mover"),
        by_hand=lambda site: site.switch_on(site.lost),
    ),
    Incident(
        "a crash loop after a bad spec",
        lambda site: site.apply(
            SPEC.replace("echo ready; exec", "echo FATAL: unknown option --datadir; exit 2; exec")
        ),
        ("db crash looping", "unknown option --datadir"),
        lambda site: site.runs("db"),
        cure=SPEC_BACK,
        plain_cure=PLAIN_SPEC_BACK,
        plain_cause=("db on db-1 crash looping", "unknown option --datadir"),
    ),
    Incident(
        "a link is cut",
        lambda site: site.hosts["web-2"].cut(),
        ("No response", "disconnected"),
        is_alive("web-2"),
        by_hand=lambda site: site.hosts["web-2"].mend(),
        plain_cause=("web-2 dead", "disconnected"),
    ),
    Incident(
        "an agent runs an older version than installed",
        change_code,
        ("1 host runs an older version than installed",),
        lambda site: site.node("job-1")["fresh"] is True,
        cure=((":", ""), ("fleet stale", ""), ("Enter", "Hosts 1 of 7 "), ("u", "Enter"), ("Enter", "")),
        plain_cure=confirmed("update job-1"),
        mesh="",
    ),
    Incident(
        "a program writes errors, and runs",
        spec_with(daemon("pay", "while true; do echo ERROR card service: 401; sleep 1; done", "node=job-1")),
        ("pay logs errors", "401"),
        no_longer_wanted("pay"),
        cure=SPEC_BACK,
        plain_cure=PLAIN_SPEC_BACK,
        plain_cause=("pay on job-1 logs errors", "card service: 401"),
    ),
    Incident(
        "a file has one copy left",
        leave_one_copy,
        ("orders.sql down to one copy",),
        lambda site: any(row["name"] == "orders.sql" and row["held"] == 2 for row in site.rows("chains")),
        by_hand=lambda site: site.switch_on(site.lost),
    ),
    Incident(
        "a forgotten cordon keeps a program from running",
        forget_a_cordon,
        ("report runs on 0 of 1 hosts", "job-1 is cordoned"),
        lambda site: site.runs("report"),
        cure=(
            ("4", "no node can run it"),
            ("H", "› job-1"),
            (".", "uncordon"),
            ("Enter", "Uncordon"),
            ("Enter", ""),
        ),
        plain_cure=confirmed("uncordon job-1"),
    ),
    Incident(
        "the first error of a loud log matters",
        spec_with(daemon("shop", FIRST_ERROR, "node=job-1")),
        ("disk sda1 is failing",),
        no_longer_wanted("shop"),
        know=(
            ("", "shop logs errors"),
            ("4", "errors a minute"),
            ("l", "Logs shop"),
            ("g", ""),
        ),
        cure=SPEC_BACK,
        plain_cure=PLAIN_SPEC_BACK,
        plain_know="logs job-1/shop --grep sda1",
        mesh="",
    ),
    Incident(
        "a silence, and another program fails",
        silence_one_of_two,
        ("job-1  import", "disk quota exceeded"),
        no_longer_wanted("import"),
        cure=SPEC_BACK_OF_TWO,
        plain_cure=PLAIN_SPEC_BACK,
        plain_cause=("import on job-1", "disk quota exceeded"),
    ),
    Incident(
        "two causes at once",
        fail_twice,
        ("No response", "job-1  feed", "no space left on device"),
        lambda site: is_alive("web-2")(site) and no_longer_wanted("feed")(site),
        cure=SPEC_BACK,
        plain_cure=PLAIN_SPEC_BACK,
        by_hand=lambda site: site.switch_on("web-2"),
        plain_cause=("web-2 dead", "feed on job-1", "no space left on device"),
    ),
    Incident(
        "the cause is in another mesh",
        fail_in_another_mesh,
        ("cache-1  cache", "no such volume: data"),
        lambda site: site.runs("cache"),
        cure=(("E", "Spec of mesh beta"), *SPEC_BACK[1:]),
        plain_cure=confirmed("apply --restore previous --mesh beta"),
        mesh="",
        plain_cause=("cache on cache-1", "no such volume: data"),
    ),
    Incident(
        "a disk is full",
        lambda site: site.fill_disk(),
        ("Degraded", "disk 100 % full"),
        is_alive("db-1"),
        by_hand=lambda site: (site.small_disk / "dump").unlink(),
        plain_cause=("db-1 degraded", "disk 100 % full"),
    ),
    Incident(
        "a clock is wrong",
        lambda site: site.set_clock("web-2", "+1h"),
        ("web-2: clock 1h ahead of the others",),
        lambda site: is_alive("web-2")(site) and not site.node("web-2")["reason"],
        by_hand=lambda site: site.set_clock("web-2"),
    ),
    Incident(
        "the person on call may only look",
        lambda site: site.new_key(),
        ("this requires operate", "qd operators grant"),
        lambda site: site.node("web-1")["state"] == "draining",
        # Until the console knows the key's role, its footer offers `d drain` between these two keys.
        know=(("/", ""), ("web-1", "Hosts 1 of 7"), ("Enter", "l log  ! shell"), ("d", "")),
        by_hand=lambda site: site.qd("operators", "grant", f"{site.base}/night.pub", "--role", "operate"),
        cure=(("", "role operate"), ("d", "Enter to confirm"), ("Enter", "")),
        plain_know="drain web-1 --yes",
        plain_cause=("needs role operate", "ask an admin"),
        plain_cure=confirmed("drain web-1"),
        operator_key="night",
    ),
    Incident(
        "a colleague drains the same node",
        lambda site: site.qd("drain", "web-1"),
        ("web-1", "already draining"),
        is_alive("web-1"),
        know=(("/", ""), ("web-1", "Hosts 1 of 7"), ("Enter", ""), ("d", "")),
        cure=(("Escape", ""), ("r", "Resume 1 host"), ("Enter", "")),
        plain_know="fleet web-1",
        plain_cure=confirmed("resume web-1"),
        plain_cause=("web-1", "drain"),
    ),
    Incident(
        "a dependency never gets ready",
        spec_with(
            daemon("store", f"echo waiting for the disk; {SLEEPS}", "node=web-1", 'readiness = "sd_notify"'),
            daemon("shop", SLEEPS, "node=web-1", 'after = ["store"]'),
        ),
        ("web-1  shop", "waits for store"),
        no_longer_wanted("shop"),
        cure=SPEC_BACK_OF_TWO,
        plain_cure=PLAIN_SPEC_BACK,
        plain_cause=("shop on web-1", "waits for store"),
    ),
    Incident(
        "a port is in use",
        spec_with(daemon("proxy", "exec python3 -m http.server 7420", "node=web-2")),
        ("web-2  proxy", "Address already in use"),
        no_longer_wanted("proxy"),
        cure=SPEC_BACK,
        plain_cure=PLAIN_SPEC_BACK,
        plain_cause=("proxy on web-2", "Address already in use"),
    ),
    Incident(
        "a file is missing on one host only",
        miss_a_file,
        ("web-2  mail crash looping", "No such file or directory"),
        lambda site: site.runs("mail", 2),
        by_hand=lambda site: (site.base / "mail.web-2").write_text("secret"),
        cure=(("4", "Details mail"), ("r", "Enter"), ("Enter", "")),
        plain_cure=confirmed("restart web-2/mail"),
        plain_cause=("mail on web-2 crash looping", "No such file or directory"),
    ),
    Incident(
        "memory runs out",
        spec_with(
            daemon(
                "import",
                'ulimit -v 200000; exec python3 -c "x = [bytes(10**7) for i in range(1000)]"',
                "node=job-1",
            )
        ),
        ("job-1  import", "MemoryError"),
        no_longer_wanted("import"),
        cure=SPEC_BACK,
        plain_cure=PLAIN_SPEC_BACK,
        plain_cause=("import on job-1", "MemoryError"),
    ),
    Incident(
        "one host can't resolve names",
        spec_with(
            daemon(
                "feed",
                "exec python3 -c \"import socket; socket.getaddrinfo('a.example', 443)\"",
                "node=web-1",
            )
        ),
        ("web-1  feed", "name resolution"),
        no_longer_wanted("feed"),
        cure=SPEC_BACK,
        plain_cure=PLAIN_SPEC_BACK,
        plain_cause=("feed on web-1", "name resolution"),
    ),
]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """Each incident gets new hosts, so that none depends on the one before."""
    with lan(tmp_path) as net, ExitStack() as stack:
        yield Site(net, tmp_path, stack)


every_incident = pytest.mark.parametrize(
    "incident", INCIDENTS, ids=lambda incident: incident.name.replace(" ", "_")
)


@every_incident
@pytest.mark.parametrize(("columns", "rows"), [(160, 45), (80, 24)])
def test_cause_is_on_the_screen_and_cured_from_the_console(
    incident: Incident, columns: int, rows: int, site: Site
) -> None:
    incident.begin(site)
    only = ["--mesh", incident.mesh] if incident.mesh else []
    with site.console(*only, *key_option(incident, site), columns=columns, rows=rows) as screen:
        screen.shows("Hosts", timeout_s=30)
        press(screen, incident.know)
        screen.shows(
            *incident.cause, timeout_s=90
        )  # at once: the console shows a message for a few seconds only
        incident.by_hand(site)
        press(screen, incident.cure)
        wait_or_print(screen, lambda: incident.well(site), "all is well")
    print(
        f"\n| {columns}×{rows} | {incident.name} | {count(incident.know)} | {count(incident.cure)} |",
        flush=True,
    )


@every_incident
def test_cause_is_printed_and_cured_in_plain_lines(incident: Incident, site: Site) -> None:
    incident.begin(site)
    with site.console("--plain", *key_option(incident, site), columns=200) as screen:
        screen.shows("qd>", timeout_s=30)
        cause = incident.plain_cause or incident.cause
        wait_or_print(screen, partial(_answers, screen, incident.plain_know, cause), f"{cause} in lines", 1.0)
        incident.by_hand(site)
        press(screen, incident.plain_cure)
        wait_or_print(screen, lambda: incident.well(site), "all is well")
    know = count(typed(incident.plain_know)) if incident.plain_know else 0
    print(f"\n| plain | {incident.name} | {know} | {count(incident.plain_cure)} |", flush=True)


def key_option(incident: Incident, site: Site) -> list[str]:
    return ["--operator-key", str(site.base / incident.operator_key)] if incident.operator_key else []


def wait_or_print(screen: Terminal, condition: Callable[[], bool], what: str, step_s: float = 0.1) -> None:
    """Waits for a condition, and prints the screen if it doesn't come true."""
    try:
        wait_until(condition, what, 90, step_s)
    except AssertionError:
        print(screen.screen)
        raise


def press(screen: Terminal, steps: tuple[Step, ...]) -> None:
    """Presses keys like a person, who looks at the screen after each."""
    for keys, then in steps:
        screen.keys(keys)
        screen.shows(then, timeout_s=30)


def count(steps: tuple[Step, ...]) -> int:
    """Returns the number of keys in these steps."""
    return sum(1 if keys in NAMED_KEYS else len(keys) for keys, _ in steps)


def _answers(plain: Terminal, line: str, texts: tuple[str, ...]) -> bool:
    """Types a line into `qd --plain`. Returns True if these texts are on the screen."""
    if all(text in plain.screen for text in texts):
        return True
    press(plain, typed(line))
    return False
