"""Says what a drill is, runs one in a lab, and judges the messages that it caused."""

import json
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

from tests.drills.bounds import CRASH_S, bound_s
from tests.drills.lab import TOPIC, Lab
from tests.hosts.nspawn_hosts import SshHost
from tests.waiting import wait_until

Action = str | Callable[[Lab], object] | tuple["Action", ...]
"""A shell command for root on web-3, a function of the lab, or several of these in turn."""

NOT_WATCHED_S = 20
SHORT_WAIT = f'[[alert]]\nname = "not watched"\nfor = {NOT_WATCHED_S}\n'
"""The only `for` that is shortened, and only for the troubles that ring this alert."""
EVENTS = ("unplanned reboot", "undo failed", "out of memory", "patch report")
LATE_S = 60
"""How long after its bound a message is still awaited, to tell a late one from none."""
END_S = 150
"""The time from the fix to `over:`. Docker may wait a minute to restart a container, which counts as failed for another."""
AFTER_END_S = 15
LOGGED_IN = "logged-in"
SSH_FAILED = 255


@dataclass(frozen=True)
class Rings:
    """The message that has to follow. `title` and `cause` are key words, separated by commas; `cause` may stand in the title
    or the text. `notice_s` is the time that the manual gives Quarterdeck to notice the trouble."""

    alert: str
    title: str
    cause: str
    notice_s: float
    at_once: bool = False
    """True if it doesn't wait for the alert's `for`."""
    is_worse: bool = False
    """True if it continues an alert that was sent: it comes at once, and has no end of its own."""

    @property
    def bound_s(self) -> float:
        if self.at_once or self.is_worse:
            return bound_s(self.alert, self.notice_s, 0)
        return bound_s(self.alert, self.notice_s, NOT_WATCHED_S if self.is_shortened else None)

    @property
    def is_shortened(self) -> bool:
        return self.alert == "not watched" and not self.at_once

    @property
    def has_end(self) -> bool:
        return self.alert not in EVENTS and not self.is_worse


@dataclass(frozen=True)
class Drill:
    """A trouble, or ordinary work if nothing `rings`."""

    name: str
    do: Action = ()
    rings: Rings | None = None
    fix: Action = ()
    """Without one, no end is expected."""
    prepare: Action = ()
    """Comes first, before `spec` is applied and the hosts get slow."""
    spec: str = ""
    then: tuple[Action, Rings] | None = None
    """A second trouble beside the first, and its message. Without an action: a second message of the first trouble."""
    after_fix: str = ""
    """The title of an event that the fix may bring beside the end."""
    end_s: float = END_S
    """The maximum time from the fix to `over:`."""
    lasts_s: int = 40
    """How long the trouble lasts after its message. A repetition or a false end has that long to show."""
    quiet_s: float = bound_s("service failed", CRASH_S)
    """How long the phone has to be quiet after ordinary work: the bound of the alert that might ring for it."""
    verify: Action = ()
    """Comes last, and fails if the drill hasn't played what it should."""
    by_mail: bool = False
    """True if the mails are judged, and not the phone."""
    stalls: bool = True
    """False if a slow host must never stand still as a whole, because freezing a process costs it CPU time."""
    systems: tuple[str, ...] = ()
    """For the test machine: the systems on which it runs, if not on all."""
    usually_on: str = ""
    """The only one of them on which it runs unless another is asked for. All drills on all systems take over an hour."""
    is_recorded: bool = False
    """True if `--record` keeps what the host shows of its storage after each step."""
    not_yet: str = ""
    """Why it isn't run."""


@dataclass(frozen=True)
class Message:
    at_s: float
    title: str
    text: str

    @property
    def is_end(self) -> bool:
        return self.title.startswith("over:")


@dataclass
class Outcome:
    messages: list[Message] = field(default_factory=list)
    first_s: float | None = None
    """The time from the trouble to its message."""
    faults: list[str] = field(default_factory=list)
    log: list[tuple[float, str]] = field(default_factory=list)
    """Each step and each message, with its time."""
    records: list[tuple[str, dict[str, Any]]] = field(default_factory=list)


def run_once(host: SshHost, script: str) -> CompletedProcess[str]:
    """Runs a script on a host, at most once. Repeats the login, which sshd on a slowed host occasionally drops."""

    def attempt() -> CompletedProcess[str] | None:
        done = host.ssh(f"echo {LOGGED_IN}\nset -e\n{script}")
        return done if LOGGED_IN in done.stdout or done.returncode != SSH_FAILED else None

    return wait_until(attempt, f"a login on {host.name}", 60, 1)


def run_script(host: SshHost, script: str) -> str:
    """Returns the output of a script that has to succeed."""
    done = run_once(host, script)
    assert done.returncode == 0, f"{host.name}: {script}: exit {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout.removeprefix(f"{LOGGED_IN}\n")


def act(lab: Lab, action: Action) -> None:
    if isinstance(action, str):
        run_script(lab.host, action)
    elif isinstance(action, tuple):
        for each in action:
            act(lab, each)
    else:
        action(lab)


def lacking(words: str, text: str) -> list[str]:
    return [word for word in words.split(", ") if word.lower() not in text.lower()]


class Run:
    """One run of a drill."""

    def __init__(self, drill: Drill, lab: Lab, records: bool = False) -> None:
        self._drill, self._lab, self._records = drill, lab, records and drill.is_recorded
        self.outcome = Outcome()
        self._seen: set[str] = set()
        self._expected: list[Message] = []

    def prepare(self) -> None:
        drill, operator = self._drill, self._lab.operator
        self._step("prepare", drill.prepare)
        self._record("before")
        shortened = drill.rings is not None and drill.rings.is_shortened
        if spec := drill.spec + SHORT_WAIT * shortened:
            operator.apply(spec)
        if "url" in spec:
            wait_until(
                lambda: {row["state"] for row in operator.ask("checks")} == {"up"}, "all checks are up", 90, 3
            )

    def play(self) -> None:
        drill = self._drill
        if drill.rings is None:
            self._step("work", drill.do)
            self._listen(drill.quiet_s)
            self._record("work")
        else:
            troubles = [(drill.do, drill.rings), *filter(None, [drill.then])]
            since_s = 0.0
            for action, rings in troubles:
                since_s = self._step("trouble", action) if action else since_s
                self._await_message(since_s, rings)
                self._record("trouble")
            self._listen(drill.lasts_s)
            self._note_state()
            self._await_ends(sum(rings.has_end for _, rings in troubles) if drill.fix else 0)
            if drill.fix:
                self._record("fixed")
        unexpected = (each for each in self.outcome.messages if each not in self._expected)
        for title, count in Counter(each.title for each in unexpected).items():
            self.outcome.faults.append(f"unexpected: {title}" + f" ({count} times)" * (count > 1))
        self._note_state()
        self._step("verify", drill.verify)

    def _step(self, name: str, action: Action) -> float:
        """Does a step, and returns the time of its end."""
        if action:
            self.outcome.log.append((time.time(), f"{name} begins"))
            act(self._lab, action)
            self.outcome.log.append((time.time(), f"{name} is done"))
        return time.time()

    def _record(self, step: str) -> None:
        if self._records:
            self._lab.host.write("srv/recorder.py", Path(__file__).with_name("recorder.py").read_text())
            shown = self._lab.host.output(
                f"python3 /srv/recorder.py {'smart' * self._drill.name.startswith('drive')}"
            )
            self.outcome.records.append((step, json.loads(shown)))

    def _note_state(self) -> None:
        """Writes into the log what Quarterdeck shows now, if the drill has failed."""
        if self.outcome.faults:
            done = self._lab.operator.shell(
                "export COLUMNS=200; qd status; qd alerts; qd disks web-3; qd hardware web-3"
            )
            self.outcome.log.append((time.time(), f"what Quarterdeck shows\n{done.stdout}{done.stderr}"))

    def _await_message(self, since_s: float, rings: Rings) -> None:
        def found() -> Message | None:
            new = (each for each in self.outcome.messages if each not in self._expected and not each.is_end)
            return next((each for each in new if not lacking(rings.title, each.title)), None)

        self._listen(since_s + rings.bound_s + LATE_S - time.time(), found)
        if (message := found()) is None:
            self.outcome.faults.append(f"no message with the title: {rings.title}")
            return
        self._expected.append(message)
        after_s = max(0.0, message.at_s - since_s)
        if self.outcome.first_s is None:
            self.outcome.first_s = after_s
        if after_s > rings.bound_s:
            self.outcome.faults.append(f"after {after_s:.0f} s, not within {rings.bound_s}: {message.title}")
        if words := lacking(rings.cause, f"{message.title}\n{message.text}"):
            self.outcome.faults.append(f"the cause isn't named: {', '.join(words)}")

    def _await_ends(self, count: int) -> None:
        """Fixes the trouble, and waits for as many ends. An end that came before is unexpected."""
        self._fetch()
        before = len(self.outcome.messages)
        self._step("fix", self._drill.fix)

        def ends() -> list[Message]:
            return [each for each in self.outcome.messages[before:] if each.is_end]

        self._listen(self._drill.end_s, lambda: len(ends()) >= count)
        self._listen(AFTER_END_S)
        self._expected += ends()[:count]
        if title := self._drill.after_fix:
            self._expected += [
                each for each in self.outcome.messages[before:] if each.title.startswith(title)
            ][:1]
        if len(ends()) < count:
            self.outcome.faults.append(
                f"{len(ends())} of {count} ends within {self._drill.end_s:g} s after the fix"
            )

    def _listen(self, seconds: float, until: Callable[[], object] = lambda: False) -> None:
        end_s = time.monotonic() + seconds
        self._fetch()
        while not until() and time.monotonic() < end_s:
            time.sleep(1)
            self._fetch()

    def _fetch(self) -> None:
        receivers = self._lab.receivers
        if self._drill.by_mail:
            got = {
                mail["ID"]: Message(
                    datetime.fromisoformat(mail["Date"]).timestamp(), mail["Subject"], mail["Text"]
                )
                for mail in reversed(receivers.mails())
            }
        else:
            got = {
                each["id"]: Message(each["time"], each["title"], each["message"])
                for each in receivers.on_phone(TOPIC)
            }
        for key, message in got.items():
            if key not in self._seen and not message.title.startswith("test from Quarterdeck"):
                self._seen.add(key)
                self.outcome.messages.append(message)
                self.outcome.log.append((message.at_s, f"message: {message.title}\n{message.text}"))
