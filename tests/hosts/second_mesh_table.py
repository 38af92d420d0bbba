"""Every list and every action, as an operator uses it on the mesh `shop` of `two_sites.py`.

`test_second_mesh.py` plays both tables. `tests/test_second_mesh_table.py` fails when a list, view or verb has no row.
A command has `--mesh` only where the manual requires it: nothing else names the mesh.
"""

from collections.abc import Callable
from dataclasses import dataclass

from tests.hosts.engines import FILES, IMAGE
from tests.hosts.two_sites import CONFIG, WAIT_S, TwoSites
from tests.waiting import wait_until

Step = Callable[[TwoSites], object]


@dataclass(frozen=True)
class Read:
    """A list or page, with data that only `shop` has."""

    name: str
    command: str | None
    pattern: str
    """Regular expression that one line of the output has to match."""
    locator: str | None = None
    """The view in the console; None if the console has none."""
    keys: tuple[str, ...] = ()
    """Keys that lead from the row of shop-2 in that view to the data."""
    role: str = "observe"
    prepare: Step | None = None
    clean_up: Step | None = None


@dataclass(frozen=True)
class Action:
    """A signed operation. It has to appear in the audit of `shop`, and nothing may appear in that of `lab`."""

    verb: str
    command: str | None
    """A shell line. `{NAME}` stands for an entry of `PLACEHOLDERS`."""
    effect: Step | None = None
    """Returns a true value once the action has worked. None if the audit is its only trace."""
    key: str | None = None
    """Id of the action in the console's keymap; None if the console has none."""
    locator: str = "fleet name=shop-2"
    row: str = "shop-2"
    """Text of the row that `locator` selects."""
    dialog: tuple[tuple[str, ...], ...] = (("to confirm", "Enter"),)
    """The steps after the key: a text to wait for, then the keys to press."""
    changes: Step | None = None
    """Returns a value that the action has to change, such as a process id."""
    prepare: Step | None = None
    clean_up: Step | None = None
    is_audited: bool = True
    variant: str = ""
    also_sends: tuple[str, ...] = ()
    """Further verbs that the command sends."""

    @property
    def name(self) -> str:
        return self.variant or self.verb


def listed(method: str, **fields: object) -> Step:
    return lambda sites: sites.shop.rows(method, **fields)


def not_listed(method: str, **fields: object) -> Step:
    return lambda sites: not sites.shop.rows(method, **fields)


def node_has(**fields: object) -> Step:
    return listed("nodes", name="shop-2", **fields)


def field_of(method: str, field: str, **fields: object) -> Callable[[TwoSites], list[object]]:
    return lambda sites: [row[field] for row in sites.shop.rows(method, **fields)]


def on_host(command: str) -> Step:
    """Returns a step that runs a command on shop-2, and is true if it succeeds."""
    return lambda sites: sites.target.ssh(command).returncode == 0


def host_output(command: str) -> Step:
    return lambda sites: sites.target.ssh(command).stdout


def as_operator(line: str) -> Step:
    return lambda sites: sites.operator.output(line)


def until(condition: Step, what: str) -> Step:
    return lambda sites: wait_until(lambda: condition(sites), what, WAIT_S)


def jobs_are_over(sites: TwoSites) -> bool:
    return all(job["state"] in ("done", "cancelled") for job in sites.shop.rows("jobs"))


def start_blocked_job(sites: TwoSites) -> None:
    """Starts a job on both hosts of `shop` that runs until `unblock_job`."""
    for host in (sites.target, sites.shop.gateway):
        host.write("srv/blocked", "")
    script = "while test -e /srv/blocked; do sleep 0.2; done"
    sites.operator.begin(
        "run", "shop-2", "gate", "--mesh", "shop", "--rolling", "--settle", "0", "--", "sh", "-c", script
    )
    wait_until(lambda: sites.shop.rows("jobs", state="running"), "the job runs", WAIT_S)
    sites.operator.kill_begun()


def unblock_job(sites: TwoSites) -> None:
    for host in (sites.target, sites.shop.gateway):
        (host.root / "srv/blocked").unlink()


def start_container(sites: TwoSites) -> None:
    for name, text in FILES.items():
        sites.target.write(name, text)
    run = "podman run -d --network none --name kiosk box /bin/sleep 9999"
    sites.target.output(f"set -e\n{IMAGE.format(engine='podman')}{run}; systemctl start podman.socket")


def remove_container(sites: TwoSites) -> None:
    stop_api = "systemctl stop podman.socket podman.service; rm -f /run/podman/podman.sock"
    sites.target.output(f"podman rm -f -t 0 kiosk; {stop_api}")


def boot_id(sites: TwoSites) -> object:
    read = host_output("cat /proc/sys/kernel/random/boot_id")
    return wait_until(lambda: read(sites), "shop-2 is up", WAIT_S)


def is_silenced(sites: TwoSites) -> bool:
    return any(alert["silence"] for alert in sites.shop.rows("alerts") if alert["state"] != "over")


def stop_agent(sites: TwoSites) -> None:
    sites.target.output("systemctl stop quarterdeck")


def start_agent(sites: TwoSites) -> None:
    sites.target.output("systemctl start quarterdeck")
    wait_until(lambda: TILL_RUNS(sites), "shop-2 is back", WAIT_S)


PLACEHOLDERS: dict[str, Callable[[TwoSites], list[object]]] = {
    "alert": lambda sites: [
        row["id"] for row in sites.shop.rows("alerts", name="check failed") if row["state"] != "over"
    ],
    "change": field_of("unconfirmed", "id"),
    "guest": field_of("operators", "fingerprint", comment="guest", revoked=None),
    "job": field_of("jobs", "id"),
    "order": field_of("orders", "id", state="waiting"),
    "runaway": lambda sites: sites.target.ssh("pgrep -x sha256sum").stdout.split(),
    "url": lambda sites: [sites.contact_url("pager")],
}
"""Values for commands. The first element of each list is used, as soon as there is one."""

TILL_RUNS = listed("daemons", name="till", state="running")
TILL_PID = host_output("pgrep -fx 'sleep 3600'")
TILL_IS_STOPPED = on_host("! pgrep -fx 'sleep 3600'")
NGINX_RUNS = on_host("systemctl is-active nginx")
CHANGE_UNCONFIRMED = as_operator("qd run shop-2 --confirm 10m --undo true -- touch /srv/risky")
MESH_KEY = host_output(f"cksum /{CONFIG}/meshes/shop/mesh.key")
NEW_GUEST = "rm -f guest && ssh-keygen -q -t ed25519 -N '' -C guest -f guest"
GRANT_GUEST = "qd operators grant guest.pub --role observe --mesh shop"
NGINX = "daemons node=shop-2 name:nginx"
OPEN_JOB = "jobs state:running,paused"

READS = (
    Read("nodes", "qd nodes", r"shop-2 .*(alive|degraded|problem)", "fleet"),
    Read("node", "qd node shop-2", r"/srv/stock", "fleet name=shop-2", ("Enter",)),
    Read("map", None, r"│ (.* )?(╭─|┏━) shop-2 ", "map"),
    Read("meshes", "qd meshes", r"shop +\d .*gate", "meshes"),
    Read("status", "qd status; test $? = 1", r"printer.* shop-2"),
    Read("daemons", "qd daemons", r"till .*running", "daemons"),
    Read("services", "qd services --all", r"nginx.*shop-2|shop-2.*nginx", "daemons name:ngin"),
    Read("logs", "qd logs shop-2/printer", r"out of paper", "daemons name:printer", ("l",), role="operate"),
    Read("daemon log", "qd logs shop-2/till", r"till is open", "logs from:shop-2/till", role="operate"),
    Read("processes", "qd top --by mem", r"shop-2 .*quarterdeck", "processes", role="operate"),
    Read("descriptions", "qd service shop-2/nginx", r"Ports .*:80/tcp"),
    Read("ports", "qd ports", r"shop-2 .* 80 .*nginx", "ports node=shop-2 ngin"),
    Read("timers", "qd timers", r"shop-2 .*tmpfiles", "timers node=shop-2 tmpfile"),
    Read("logins", None, r"logged in: \w", "fleet name=shop-2", ("Enter",), role="operate"),
    Read("disks", "qd disks", r"shop-2 .*/srv/stock", "disks"),
    Read("du", "qd du shop-2:/srv/books", r"ledger", "du node=shop-2 folder=/srv/books", role="operate"),
    Read("hardware", "qd hardware", r"shop-2 .*freezer", "hardware"),
    Read("unwatched", "qd unwatched", r"shop-2 .*podman", "unwatched"),
    Read(
        "defects", "qd view defects", r"shop-2 .*operators", "defects",
        prepare=on_host(f"echo typo >>/{CONFIG}/authorized_operators"),
        clean_up=on_host(f"sed -i /^typo/d /{CONFIG}/authorized_operators"),
    ),
    Read("chains", "qd chains", r"sales", "chains"),
    Read("tail", "qd tail sales --mesh shop", r"one coffee"),
    Read("get", "qd get prices --mesh shop --output -", r"coffee \d+"),
    Read("failures", "qd failures", r"shop-2 .*printer", "failures"),
    Read("alerts", "qd alerts", r"service failed .*printer", "alerts"),
    Read("jobs", "qd jobs", r"touch /srv/job", "jobs"),
    Read("patches", "qd patches", r"shop-2 ", "patches"),
    Read(
        "images", "qd images --refresh", r"shop-2 .*kiosk", "images", role="operate",
        prepare=start_container, clean_up=remove_container,
    ),
    Read("changes", "qd changes", r"shop-2 .*nginx", "changes ngin"),
    Read("checks", "qd checks", r"storefront .*down", "checks"),
    Read("check", "qd check storefront", r"shop-2 .*refused"),
    Read("orders", "qd orders", r"cordon.* shop-2|shop-2 .*cordon", "orders"),
    Read("specs", "qd specs --mesh shop", r"added till", "specs"),
    Read("operators", "qd operators --mesh shop", r"shop-admin", "operators"),
    Read("contacts", "qd contacts --mesh shop", r"shop-phone", "contacts"),
    Read("secrets", "qd secrets --mesh shop", r"safe-code", "secrets"),
    Read("audit", "qd audit --mesh shop", r"uncordon +shop-2", "audit uncord"),
    Read("events", "qd events", r"shop-2 .*till", "events til"),
    Read("search", "qd search 'of paper'", r"shop-2.*out of paper", role="operate"),
    Read("reach", "qd reach 127.0.0.1:22", r"shop-2 .*open", role="operate"),
    Read("ssh", "qd ssh root@shop-2 hostname", r"^shop-2$", role="operate"),
    Read(
        "unconfirmed", "qd confirm --dry-run", r"touch /srv/risky",
        prepare=CHANGE_UNCONFIRMED, clean_up=as_operator("qd confirm --mesh shop"),
    ),
    Read("history", "qd history shop-2", r"(?i)mem.*\d%"),
    # The agent of shop-2 restarts too often to have recorded a whole minute.
    Read("history of a service", "qd history shop-2/ssh", r"shop-2/ssh\.service of shop"),
    Read("usage", "qd top gate --mesh shop --at 30s", r"\.service", role="operate"),
)  # fmt: skip

# Later rows undo earlier ones, so that the table can be played again on the same hosts.
ACTIONS = (
    Action("stop", "qd stop shop-2/nginx", on_host("! systemctl is-active nginx"), "op_stop", NGINX),
    Action("start", "qd start shop-2/nginx", NGINX_RUNS, "op_start", NGINX),
    Action(
        "restart", "qd restart shop-2/nginx", NGINX_RUNS, "op_restart", NGINX,
        changes=host_output("systemctl show -p MainPID nginx"),
    ),
    Action("reload", "qd reload shop-2/nginx", NGINX_RUNS, "op_reload", NGINX, changes=host_output("pgrep nginx")),
    Action("disable", "qd disable shop-2/nginx", on_host("! systemctl is-enabled nginx"), "op_disable", NGINX),
    Action("enable", "qd enable shop-2/nginx", on_host("systemctl is-enabled nginx"), "op_enable", NGINX),
    Action(
        "stop_process", "qd stop shop-2/pid:{runaway}", on_host("! systemctl is-active runaway"),
        "op_stop_process", "processes node=shop-2 sha256", "sha256sum",
        prepare=on_host("systemd-run --unit runaway sha256sum /dev/zero"),
    ),
    Action("cordon", "qd cordon shop-2", node_has(cordoned=True), "op_cordon"),
    Action("uncordon", "qd uncordon shop-2", node_has(cordoned=False), "op_uncordon"),
    Action("drain", "qd drain shop-2", TILL_IS_STOPPED, "op_drain"),
    Action("resume", "qd resume shop-2", TILL_RUNS, "op_resume"),
    Action("restart_daemons", "qd restart-daemons shop-2", TILL_RUNS, "op_restart_daemons", changes=TILL_PID),
    Action("tag", "qd tag shop-2 shelf=$(date +%N)", changes=field_of("nodes", "tags", name="shop-2")),
    Action("clear_avoid", "qd clear-avoid shop-2", key="op_clear_avoid"),
    Action("invalidate_placement", "qd invalidate-placement shop-2", key="op_invalidate_placement"),
    Action(
        "put", "date '+coffee %N' >prices && qd put prices --mesh shop",
        changes=field_of("chains", "hash", name="prices"),
    ),
    Action(
        "append", "echo one coffee | qd append sales --mesh shop",
        changes=field_of("chains", "records", name="sales"), is_audited=False,
    ),
    Action(
        "drop_replicas", "qd drop-replicas shop-2 prices", key="op_drop_replicas",
        dialog=(("Drop which", "Space", "Enter"), ("to confirm", "Enter")),
    ),
    Action(
        "run", "qd run shop-2 -- touch /srv/run", on_host("rm /srv/run"), "run",
        dialog=(("$", "touch /srv/run", "Enter"), ("to confirm", "Enter")),
    ),
    Action("compare", "qd copy shop.toml shop-2:/srv/copy --dry-run"),
    Action("copy", "qd copy shop.toml shop-2:/srv/copy", on_host("grep till /srv/copy && rm /srv/copy")),
    Action(
        "confirm", "qd confirm {change}", not_listed("unconfirmed"), "confirm", row="risky", dialog=(),
        prepare=CHANGE_UNCONFIRMED,
    ),
    Action(
        "job", "qd run shop-2 --rolling --settle 0 -- touch /srv/job", on_host("rm /srv/job"), "run",
        dialog=(("$", "touch /srv/job", "Enter"), ("rolling job", "r", "Enter")),
        clean_up=until(jobs_are_over, "the job ends"),
    ),
    Action("job", "qd patch shop-2 --settle 0", jobs_are_over, "patch", changes=field_of("jobs", "id"), variant="patch"),
    Action("job", "qd images update shop-2 --settle 0", jobs_are_over, changes=field_of("jobs", "id"), variant="images"),
    Action(
        "job", None, jobs_are_over, "images_update", "images", "kiosk", changes=field_of("jobs", "id"),
        prepare=start_container, clean_up=remove_container, variant="images_update",
    ),
    Action(
        "job_pause", "qd jobs pause {job}", listed("jobs", state="paused"), "op_job_pause", OPEN_JOB, "while test",
        prepare=start_blocked_job,
    ),
    Action("job_resume", "qd jobs resume {job}", listed("jobs", state="running"), "op_job_resume", OPEN_JOB, "while test"),
    Action(
        "job_cancel", "qd jobs cancel {job}", jobs_are_over, "op_job_cancel", OPEN_JOB, "while test",
        clean_up=unblock_job,
    ),
    Action("ack", "qd ack {alert}", listed("alerts", state="acked"), "op_ack", "alerts storefr !state:over", "storefront"),
    Action("silence", "qd silence shop-2 --for 1h", is_silenced, "silence"),
    Action(
        "silence", "qd silence shop-2 --for 0", lambda sites: not is_silenced(sites), "op_silence",
        "alerts printer state:silenced",
        variant="end_silence",
    ),
    Action(
        "apply", "./edit shop.toml && qd apply shop.toml --mesh shop", key="spec",
        dialog=(("Spec of mesh shop", "e"), ("Apply this spec to mesh shop", "Enter")), changes=field_of("specs", "id"),
    ),
    Action("set_secret", "echo 42 | qd secrets set pin --mesh shop", listed("secrets", name="pin")),
    Action("remove_secret", "qd secrets remove pin --mesh shop", not_listed("secrets", name="pin")),
    Action("add_contact", "qd contacts add pager {url} --mesh shop", listed("contacts", name="pager")),
    Action("remove_contact", "qd contacts remove pager --mesh shop", not_listed("contacts", name="pager")),
    Action(
        "grant_operator", GRANT_GUEST, listed("operators", comment="guest", revoked=None), prepare=as_operator(NEW_GUEST),
    ),
    Action(
        "revoke_operator", "qd operators revoke {guest} --mesh shop",
        not_listed("operators", comment="guest", revoked=None),
    ),
    Action("invite", "qd invite --mesh shop"),
    Action("rotate_key", "qd rotate-key --retire 1s --mesh shop", changes=MESH_KEY),
    Action(
        "remove", "qd operators revoke {guest} --stolen --mesh shop", changes=MESH_KEY, variant="stolen",
        prepare=as_operator(f"{NEW_GUEST} && {GRANT_GUEST}"), also_sends=("revoke_operator", "rotate_key"),
    ),
    Action("maintenance_enter", "qd maintenance enter shop-2", TILL_IS_STOPPED, "op_maintenance_enter"),
    Action("maintenance_exit", "qd maintenance exit shop-2", TILL_RUNS, "op_maintenance_exit"),
    Action("update", "qd update shop-2", TILL_RUNS, "op_update", changes=field_of("nodes", "incarnation", name="shop-2")),
    Action(
        "kill", "qd kill shop-2", on_host("systemctl is-active quarterdeck | grep inactive"), "op_kill",
        clean_up=start_agent,
    ),
    Action("order", "qd cordon shop-2 --when-back", listed("orders", state="waiting"), prepare=stop_agent),
    Action("withdraw_order", "qd orders withdraw {order}", not_listed("orders", state="waiting")),
    Action("forget", "qd forget shop-2", clean_up=start_agent),
    Action(
        "revive", None, TILL_RUNS, "revive", row="t start", dialog=(("with your ssh", "Enter"), ("back from",)),
        prepare=stop_agent, clean_up=start_agent, is_audited=False,
    ),
    # A reboot is the slowest action, and the CLI sends it exactly like `qd patch`.
    Action(
        "job", None, TILL_RUNS, "reboot", changes=boot_id, variant="reboot",
    ),
)  # fmt: skip

TESTED_BY_POWER_CUT = {"forget_mesh"}
"""Verbs that need a mesh which is down."""
SUBSET = {"nodes", "node", "logs", "checks", "restart", "run", "copy", "apply"}
"""Rows that are repeated over NATS and through a relay: one for each kind of exchange."""
