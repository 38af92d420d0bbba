"""Suggests the right command after a typo, or when the user types a command from another tool."""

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
    "backup push": "`qd heartbeat` reports a scheduled job, and `qd checks` shows its result",
    "cron crontab": "`qd timers` lists cron jobs, and `qd heartbeat` reports the result of one",
    "uptime": "`qd nodes` shows the uptime of hosts, and `qd checks` that of web sites",
    "ping": "`qd reach` tests an address from all hosts, and `qd checks` lists the monitored ones",
    "df": "`qd disks` lists the file systems of all hosts",
    "smart sensors temp temps raid": "`qd hardware` lists drives, RAID and temperatures",
    "cpu mem memory free load net network": "`qd nodes` shows the load of hosts, and `qd top` its causes",
    "ss netstat": "`qd ports` lists the ports on which hosts listen",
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
COMMAND_HINTS = {word: hint for words, hint in _WORDS.items() for word in words.split()}
"""Maps command names from other tools to a hint about the `qd` equivalent."""

_PHRASES = {
    ("check", "add"): _ADD_CHECK,
    ("checks check", "new create"): _ADD_CHECK,
    ("check", "remove pause resume"): "use `qd checks remove|pause|resume NAME`",
    ("checks check", "rm delete"): "`qd checks remove NAME` removes a check",
    ("checks check", "disable enable"): "use `qd checks pause NAME` or `qd checks resume NAME`",
    ("checks check", "edit"): "`qd edit` opens the spec in your editor",
    ("nodes node", "add new create"): "`qd deploy` adds a host",
    ("nodes node", "remove rm delete"): COMMAND_HINTS["remove"],
    ("alerts", "add new create"): "add an `[[alert]]` to the spec; `qd alerts --rules` prints examples",
    ("alerts", "test"): COMMAND_HINTS["test"],
}
_LISTS = ("nodes", "services", "disks", "checks", "patches", "alerts", "contacts", "secrets", "operators")


def hint_for_word(word: str, valid_names: Iterable[str]) -> str:
    """Returns a hint for an unknown command: its `qd` equivalent, a similar name, or how to list all commands."""
    word = word.lower()
    if word in COMMAND_HINTS:
        return COMMAND_HINTS[word]
    max_distance = 2 if len(word) > 6 else 1
    distances = [(_edit_distance(word, name), name) for name in valid_names]
    if distances:
        distance, closest = min(distances)
        if distance <= max_distance:
            return f"did you mean `qd {closest}`?"
    return "`qd help --all` lists all commands"


def hint_for_phrase(words: Sequence[str]) -> str | None:
    """Returns a hint if the first two arguments are a common wrong guess, such as `nodes add`, or else None."""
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


def _edit_distance(typed: str, name: str) -> int:
    """Returns the Damerau-Levenshtein distance. A prefix of at least three letters has the distance 1.

    difflib's ratio is too lenient here: it would suggest `update` for `mute`.
    """
    if len(typed) >= 3 and name.startswith(typed) and typed != name:
        return 1
    rows = [list(range(len(name) + 1))]
    for i, letter in enumerate(typed, 1):
        row = [i]
        for j, other in enumerate(name, 1):
            deletion = rows[-1][j] + 1
            insertion = row[-1] + 1
            substitution = rows[-1][j - 1] + int(letter != other)
            cost = min(deletion, insertion, substitution)
            is_swap = i > 1 and j > 1 and (letter, typed[i - 2]) == (name[j - 2], other)
            row.append(min(cost, rows[-2][j - 2] + 1) if is_swap else cost)
        rows.append(row)
    return rows[-1][-1]
