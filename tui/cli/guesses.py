"""Names the right command to somebody who guesses one, from another tool or by a slip of the finger."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

_ADD_CHECK = "`qd checks add NAME URL` adds a check"
_WORDS = {
    "host ls list servers systems machines": "`qd nodes` lists the hosts, and `qd node NODE` shows one",
    "show info describe inspect": "`qd node NODE` shows a host, and `qd check NAME` a check",
    "health summary overview problems": "`qd status` shows the health of the fleet",
    "dashboard ui tui gui": "`qd` alone opens the console",
    "web metrics": "`qd deploy --metrics PORT` serves a page for browsers and Prometheus",
    "install setup": "`qd deploy` installs Quarterdeck on hosts",
    "add new create": "`qd deploy` adds a host, `qd contacts add` a contact, and `qd checks add` a check",
    "uninstall remove rm delete": "`qd undeploy` removes Quarterdeck from hosts, and `qd forget` a host that is gone",
    "notify notifications notification ntfy mail email": "`qd contacts` shows who is notified",
    "test": "`qd contacts test` sends a test to your phone",
    "mute snooze pause": "`qd silence` mutes alerts, and `qd maintenance` takes a host out of service",
    "unmute unsilence": "`qd silence --for 0` ends a silence",
    "updates upgrade upgrades apt": "`qd patches` lists the packages that hosts need, and `qd patch` installs them",
    "monitor monitors": f"`qd checks` lists them, and {_ADD_CHECK}",
    "cert certs ssl tls": "`qd checks` shows when certificates expire",
    "backup cron push": "`qd heartbeat` reports a scheduled job, and `qd checks` shows its result",
    "uptime": "`qd nodes` shows the uptime of hosts, and `qd checks` that of web sites",
    "ping": "`qd reach` tests an address from all hosts, and `qd checks` lists the monitored ones",
    "df": "`qd disks` lists the file systems of all hosts",
    "smart sensors temp temps raid": "`qd hardware` lists drives, RAID and temperatures",
    "cpu mem memory free load net network": "`qd nodes` shows the load of hosts, and `qd top` its causes",
    "ps htop": "`qd top` lists processes",
    "docker podman container systemctl": "`qd services --all` lists services and containers",
    "journal journalctl": "`qd logs NODE/NAME` shows the log of a service",
    "exec": "`qd run` runs a command on hosts",
    "shell sh login": "`qd ssh` opens a shell on a host",
    "cp scp rsync": "`qd copy` copies files to hosts",
    "shutdown poweroff": "`qd reboot` restarts hosts, and `qd run NODE -- poweroff` shuts one down",
    "settings": "`qd config` lists the settings of hosts",
    "validate lint": "`qd apply --check FILE` validates a spec",
    "plan diff": "`qd apply --dry-run` shows what a spec would change",
    "export": "`qd apply --show` prints the active spec, and `qd edit` changes it",
    "version": "use `qd --version`",
}
TRIED_WORDS = {word: hint for words, hint in _WORDS.items() for word in words.split()}
"""Words that people know from other tools, with the command to use."""

_PHRASES = {
    ("check", "add"): _ADD_CHECK,
    ("checks check", "new create"): _ADD_CHECK,
    ("check", "remove pause resume"): "use `qd checks remove|pause|resume NAME`",
    ("checks check", "rm delete"): "`qd checks remove NAME` removes a check",
    ("checks check", "disable enable"): "use `qd checks pause NAME` or `qd checks resume NAME`",
    ("checks check", "edit"): "`qd edit` opens the spec in your editor",
    ("nodes node", "add new create"): "`qd deploy` adds a host",
    ("nodes node", "remove rm delete"): TRIED_WORDS["remove"],
    ("alerts", "add new create"): "add an `[[alert]]` to the spec; `qd alerts --rules` prints examples",
    ("alerts", "test"): TRIED_WORDS["test"],
}
_LISTS = ("nodes", "services", "disks", "checks", "patches", "alerts", "contacts", "secrets", "operators")


def hint_for_word(word: str, known: Iterable[str]) -> str:
    """Returns what to do about a first word that is none of the `known` commands and views."""
    word = word.lower()
    if word in TRIED_WORDS:
        return TRIED_WORDS[word]
    near = min(((_slips(word, name), name) for name in known), default=None)
    if near is not None and near[0] <= (2 if len(word) > 6 else 1):
        return f"did you mean `qd {near[1]}`?"
    return "`qd help --all` lists all commands"


def hint_for_phrase(words: Sequence[str]) -> str | None:
    """Returns what to do about a command that refused its words, if the first two are a common guess."""
    if len(words) < 2:
        return None
    command, word = words[:2]
    if command in _LISTS and word in ("list", "ls"):
        return f"`qd {command}` alone lists them"
    for (commands, verbs), hint in _PHRASES.items():
        if command in commands.split() and word in verbs.split():
            return hint
    if len(words) == 2 and word.startswith("@"):
        return f"`qd {command} --mesh {word[1:]}` selects a mesh"
    if command == "status" and len(words) == 2 and not word.startswith("-"):
        return f"`qd node {word}` shows one host"
    return None


def _slips(typed: str, name: str) -> int:
    """Returns the number of letters that are missing, too many, wrong or swapped. The beginning of a name counts as one.

    difflib's ratio won't do here: it takes `mute` for `update`.
    """
    if len(typed) >= 3 and name.startswith(typed) and typed != name:
        return 1
    rows = [list(range(len(name) + 1))]
    for i, letter in enumerate(typed, 1):
        row = [i]
        for j, other in enumerate(name, 1):
            count = min(rows[-1][j] + 1, row[-1] + 1, rows[-1][j - 1] + (letter != other))
            is_swap = i > 1 and j > 1 and (letter, typed[i - 2]) == (name[j - 2], other)
            row.append(min(count, rows[-2][j - 2] + 1) if is_swap else count)
        rows.append(row)
    return rows[-1][-1]
