"""Times each feature beside the command that a user would otherwise type, with small and large inputs.

The limit is half of the peer's time. Features without a real peer are compared with reading as much from the journal.
`qd run`, `qd copy`, logs and search have benchmarks of their own. Needs what the tests on hosts need.
"""

import os
import statistics
import time
from collections.abc import Iterator

from bench.console import in_terminal
from bench.deploy import operator_with_hosts
from bench.feature_inputs import add_inputs
from bench.figures import Figure, number
from bench.fleet import Hangar
from bench.views import Seen
from tests.hosts.nspawn_hosts import USER
from tests.hosts.operator_machine import Operator

SIZES = (3, 300)
SHARE_OF_PEER = 0.5
SHELL_FUNCTIONS = """\
one() { ssh root@web-1 "$@"; }
all() { ssh root@web-2 "$@" & one "$@"; wait; }
worker() { one "pgrep -nP \\$(systemctl show -P MainPID workers-$N)"; }
"""
"""`all` is parallel-ssh without its start-up time. `worker` prints the pid of one of the input's processes."""
JOURNAL = "all journalctl -n $N"
COMMANDS = {
    # feature: (command, peer); $N is the size of the input
    "nodes": ("qd nodes", "all uptime"),
    "status": ("qd status", "all 'systemctl --failed; df'"),
    "host": ("qd node web-1", "one 'uptime; free; df; systemctl -t service'"),
    "services": ("qd services", "all 'systemctl -t service; podman ps'"),
    "service": ("qd service web-1/shop-1", "one 'systemctl status shop-1; systemctl cat shop-1'"),
    "processes": ("qd top", "all ps aux --sort -pcpu"),
    "ports": ("qd ports", "all ss -tulpn"),
    "timers": ("qd timers", "all 'systemctl list-timers; cat /etc/cron.d/*'"),
    "disks": ("qd disks", "all df"),
    "disk usage": ("qd du web-1:/srv/tree", "one du -xd1 /srv/tree"),
    "hardware": ("qd hardware", "all lsblk"),
    "patches": ("qd patches", "all apt list --upgradable"),
    "patch plan": ("qd patch web-1 --dry-run", "one apt-get -s upgrade"),
    "reboot plan": ("qd reboot web-1 --dry-run", "one 'who; systemctl -t service'"),
    "images": ("qd images", "all podman images"),
    "changes": ("qd changes", "all 'tail -n $N /var/log/dpkg.log; find /etc -mtime -1'"),
    "history": ("qd history web-1", JOURNAL),
    "events": ("qd events", JOURNAL),
    "failures": ("qd failures", "all journalctl -p err"),
    "audit": ("qd audit", JOURNAL),
    "alerts": ("qd alerts", JOURNAL),
    "checks": ("qd checks", JOURNAL),
    "uptime": ("qd checks --since 30d", JOURNAL),
    "check": ("qd check site-1", "all curl -s http://web-1/"),
    "suggest": ("qd suggest", "all ss -tlpn"),
    "unwatched": ("qd unwatched", "all systemctl --failed"),
    "doctor": ("qd doctor", "all systemctl status quarterdeck"),
    "config": ("qd config", "all systemctl cat quarterdeck"),
    "operators": ("qd operators", "all cat .ssh/authorized_keys"),
    "spec": ("qd apply --show", "one cat /etc/nginx/nginx.conf"),
    "jobs": ("qd jobs", JOURNAL),
    "incident": ("rm -f saved; qd incident -o saved", "all journalctl --since -1h"),
    "reach": ("qd reach web-1:80", "all curl -s http://web-1/"),
    "restart": ("qd restart web-1/shop-1", "one systemctl restart shop-1"),
    "restart many": (
        "qd restart $(seq -f web-1/shop-%g 2 $((3 + N / 10)))",
        "one systemctl restart $(seq -f shop-%g 2 $((3 + N / 10)))",
    ),
    "stop and start": (
        "qd stop web-1/shop-2; qd start web-1/shop-2",
        "one systemctl stop shop-2; one systemctl start shop-2",
    ),
    "reload": ("qd reload web-1/shop-1", "one systemctl reload shop-1"),
    "enable and disable": (
        "qd enable web-1/shop-1; qd disable web-1/shop-1",
        "one systemctl enable shop-1; one systemctl disable shop-1",
    ),
    "restart container": ("qd restart web-1/box-1", "one podman restart box-1"),
    "stop process": ("qd stop web-1/pid:$(worker)", "one kill $(worker)"),
    "silence": ("qd silence --from 3h --for 1h web-2", "one touch silence"),
    "tag": ("qd tag web-2 run=$RANDOM", "one touch tag"),
    "maintenance": (
        "qd maintenance enter web-2; qd maintenance exit web-2",
        "one touch away; one rm away",
    ),
    "apply": ('echo "# $RANDOM" >>fleet.toml; qd apply fleet.toml', "scp fleet.toml root@web-1:"),
    "pause check": (
        "qd checks pause site-2; qd checks resume site-2",
        "scp fleet.toml root@web-1:; scp fleet.toml root@web-1:",
    ),
    "secret": ("echo $RANDOM-secret | qd secrets set token", "all touch secret"),
    "put": ("echo >>archive; qd put archive", "scp archive root@web-1:"),
    "get": ("rm -f fetched; qd get archive -o fetched", "scp root@web-1:archive fetched"),
    "append": ("qd append notes records", "one 'cat >>notes' <records"),
    "tail": ("qd tail notes", "one cat notes"),
}
VIEWS = {
    # view: (text that shows once it has loaded, feature whose peer it is compared with)
    "daemons": ("shop-", "services"),
    "processes": ("systemd", "processes"),
    "checks": ("site-", "checks"),
    "disks": ("web-2", "disks"),
    "patches": ("web-2", "patches"),
    "events": ("web-", "events"),
    "ports": ("2000", "ports"),
    "timers": ("backup-", "timers"),
    "audit": ("shop-", "audit"),
    "changes": ("web-1", "changes"),
    "du node:web-1 folder:/srv/tree": ("site-", "disk usage"),
}


def measure(hangar: Hangar) -> Iterator[Figure]:
    with operator_with_hosts(hangar, "web-1", "web-2") as operator:
        operator.make_mesh("web-1", "web-2")
        for size in SIZES[:1] if hangar.quick else SIZES:
            add_inputs(operator, size)
            yield from survey(operator, size, hangar.runs(3, 1))


def survey(operator: Operator, size: int, runs: int) -> Iterator[Figure]:
    """Times every command and view on hosts that have inputs of that size."""
    peers_ms = {}
    for feature, (command, peer) in COMMANDS.items():
        peers_ms[feature] = statistics.median(_command_ms(operator, peer, size, runs))
        yield _figure(f"{feature}, n = {size}", _command_ms(operator, command, size, runs), peers_ms[feature])
    consoles = [_views_ms(operator) for _ in range(runs)]
    for view, (_, feature) in VIEWS.items():
        yield _figure(f"console, {view}, n = {size}", [each[view] for each in consoles], peers_ms[feature])


def _figure(what: str, samples_ms: list[float], peer_ms: float) -> Figure:
    note = f"{statistics.median(samples_ms) / peer_ms:.2f} of the peer's {number(peer_ms)} ms"
    return Figure(what, "ms", samples_ms, SHARE_OF_PEER * peer_ms, note=note)


def _command_ms(operator: Operator, line: str, size: int, runs: int) -> list[float]:
    """Returns the time of each run of a shell line on the operator's machine. Fails if a command prints an error."""
    timed = f"time {{ {line}; }} >/dev/null 2>>errors"
    script = f"{SHELL_FUNCTIONS}N={size} TIMEFORMAT=%R; : >errors; for _ in $(seq {runs}); do {{ {timed}; }} 2>&1; done"
    seconds = operator.output(f"{script}; ! grep '^qd: ' errors >&2")
    return [1000 * float(each) for each in seconds.split()]


def _views_ms(operator: Operator) -> dict[str, float]:
    """Opens each view in a new console. Returns the times from Enter until the view shows its rows."""
    took_ms = {}
    argv = operator.machine.ssh_command(". ~/.profile; qd", USER, "-t")
    with in_terminal(argv, operator.network.folder, 160, 45) as (process, terminal):
        seen = Seen(process, terminal)
        seen.until("web-2")
        for view, (text, _) in VIEWS.items():
            os.write(terminal, b":jobs\r")  # an empty view, so that no old text counts
            seen.rest()
            os.write(terminal, f":{view}".encode())
            seen.rest()
            began = time.monotonic()
            os.write(terminal, b"\r")
            seen.until(text)
            took_ms[view] = 1000 * (time.monotonic() - began)
    return took_ms
