"""A fixed fleet of nine hosts in two meshes, with data for every view. Used for snapshots.

web-3 is down, nginx and mailer have failed on web-1, web-2 is draining, and a disk of nas is nearly full.
"""

import zlib
from typing import Any, NamedTuple

from agent.protocol.api.history import SERVICE_HISTORY, SERVICE_STEP_MS, ServiceHistory, ServiceHour
from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.lists.listing import Listing, Query
from discovery.rpc import Method
from tests.tui.console import fake_lists, fake_meshes, fake_nodes
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_nodes import WALL_MS

Row = dict[str, Any]

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
MIB = 2**20
GIB = 2**30
NGINX_ERROR = 'exit status 1: unknown directive "servr_name" in /etc/nginx/conf.d/shop.conf:3'
MAILER_ERROR = "exit status 1: mailer.conf: no such file"


class Host(NamedTuple):
    mesh: str
    cpu: float
    mem: float
    disk: float
    patches: int


HOSTS = {
    "gateway": Host("lab", 0.04, 0.18, 0.12, 2),
    "web-1": Host("lab", 0.23, 0.61, 0.38, 5),
    "web-2": Host("lab", 0.06, 0.35, 0.36, 0),
    "web-3": Host("lab", 0.19, 0.48, 0.35, 0),
    "db-1": Host("lab", 0.58, 0.82, 0.54, 5),
    "nas": Host("lab", 0.09, 0.44, 0.93, 2),
    "edge-1": Host("edge", 0.31, 0.40, 0.27, 0),
    "edge-2": Host("edge", 0.36, 0.42, 0.29, 5),
    "backup": Host("edge", 0.02, 0.15, 0.71, 3),
}
LIVE_HOSTS = [name for name in HOSTS if name != "web-3"]
PACKAGES = [
    {"name": "tzdata", "from": "2025a-1", "to": "2025b-4", "security": False},
    {"name": "curl", "from": "8.14.1-1", "to": "8.14.1-2", "security": False},
    {"name": "systemd", "from": "257.7-1", "to": "257.8-1", "security": False},
    {"name": "libssl3", "from": "3.5.1-1", "to": "3.5.4-1", "security": True},
    {"name": "openssl", "from": "3.5.1-1", "to": "3.5.4-1", "security": True},
]


def node_id(name: str) -> str:
    return f"{zlib.crc32(name.encode()):08x}" * 2


def on_host(host: str, **fields: Any) -> Row:
    """Returns a row that belongs to a host."""
    return {"node": host, "node_id": node_id(host), "mesh": HOSTS[host].mesh} | fields


def series(seed: str, level: float, count: int, noise: float = 0.5, spike: float = 0.0) -> list[int]:
    """Returns values around `level`, with one spike. They are the same on every platform."""
    values = []
    drift = 0.0
    for index in range(count):
        drift = 0.6 * drift + zlib.crc32(f"{seed}{index**3}".encode()) % 1000 / 1000 - 0.5
        nearness = max(0.0, 1 - abs(index / count - 0.7) * 12)
        values.append(max(0, round(level * (1 + noise * drift) + spike * nearness)))
    return values


def _node(name: str, host: Host) -> Row:
    uptime_ms = (17 + round(host.mem * 34)) * DAY_MS
    row = fake_nodes.row(name, int(node_id(name), 16), **host._asdict())
    return row | {
        "host": name,
        "away": False,
        "os": "Debian 13",
        "addr": f"10.0.0.{round(host.mem * 100)}:7946",
        "uptime_ms": uptime_ms,
        "since_ms": uptime_ms,
        "capacity": {"cpu": 4, "memory": 8 * GIB},
        "rtt_ms": 0.4 if host.mesh == "lab" else 18.0,
        "history": series(name, host.cpu * 1000, 60),
        "security_patches": sum(package["security"] for package in PACKAGES[: host.patches]),
        "reboot_needed": name == "db-1",
        "net_in_bytes_s": round(host.cpu * 5 * MIB),
        "net_out_bytes_s": round(host.cpu * MIB),
    }


def nodes(count: int = len(HOSTS)) -> list[Row]:
    """Returns the first `count` hosts. Beyond nine, healthy workers are added."""
    rows = {name: _node(name, host) for name, host in HOSTS.items()}
    rows["gateway"] |= {"kind": "gateway", "source": "self", "rtt_ms": None}
    rows["edge-1"] |= {"kind": "gateway"}
    rows["edge-2"] |= {"failures": 1}
    rows["nas"] |= {"disk_mount": "/srv", "reason": "/srv full", "causes": [{"code": "file_system"}]}
    rows["web-1"] |= {
        "state": "degraded",
        "causes": [{"code": "daemon_down", "detail": "mailer"}],
        "reason": "daemon mailer crash-looping",
        "since_ms": 4 * MINUTE_MS,
        "failures": 4,
        "daemons": {"running": 1, "total": 2},
    }
    rows["web-2"] |= {
        "state": "draining",
        "reason": "drained by ops",
        "since_ms": 40_000,
        "deadline_ms": 260_000,
        "daemons": {"running": 1, "total": 1},
    }
    rows["web-3"] |= {
        "state": "dead",
        "since_ms": 2 * MINUTE_MS,
        "last_seen_ms": 2 * MINUTE_MS,
        "evidence": {"kind": "silent", "by": ["web-1", "db-1", "nas"], "text": "no response"},
    }
    for index in range(count - len(HOSTS)):
        name = f"worker-{index + 1:03}"
        rows[name] = _node(name, Host("lab", index * 7 % 60 / 100, 0.2 + index * 11 % 50 / 100, 0.3, 0))
    return list(rows.values())[:count]


def _meshes(rows: list[Row]) -> list[Row]:
    meshes = []
    for publisher in (row for row in rows if row["kind"] == "gateway"):
        states = [row["state"] for row in rows if row["mesh"] == publisher["mesh"]]
        mesh = fake_meshes.mesh(publisher["mesh"], len(states), holder=1, home=True)
        mesh["publisher"] = {key: publisher[key] for key in ("id", "name", "addr")}
        mesh["nodes"] |= {state: states.count(state) for state in states}
        meshes.append(mesh)
    meshes[0] |= {"route": None, "rtt_ms": None, "listed": None, "age_ms": 0}
    return meshes


# fmt: off
def _events() -> list[Row]:
    def event(kind: str, host: str, age_s: int, **fields: Any) -> Row:
        return fake_nodes.event(kind, host, -age_s, id=node_id(host), mesh=HOSTS[host].mesh, **fields)

    was_alive = {"from": "alive"}
    return [
        event("node.changed", "edge-2", 1330, to="updating", by="ops", **was_alive),
        event("node.changed", "edge-2", 1320, to="alive", **{"from": "updating"}),
        event("node.changed", "web-1", 240, to="degraded", reason="daemon mailer crash-looping", **was_alive),
        event("node.changed", "web-3", 120, to="dead", source="silent", by=["web-1", "db-1", "nas"], **was_alive),
        event("control.received", "web-2", 41, reason="drain", by="ops", op_id="01KDQ3W9M2V0"),
        event("node.changed", "web-2", 40, to="draining", by="ops", op_id="01KDQ3W9M2V0", **was_alive),
    ]


def _daemons() -> list[Row]:
    crashed = {"state": "crash_looping", "reason": MAILER_ERROR, "restarts": 3, "until_ms": 28_000,
               "age_ms": 2 * MINUTE_MS, "pid": None, "health": None, "saturation": None}
    return [
        fake_lists.daemon("mailer", "web-1", 1) | on_host("web-1", **crashed),
        fake_lists.daemon("queue", "web-1", 2) | on_host("web-1"),
        fake_lists.daemon("queue", "web-2", 3) | on_host("web-2"),
    ]


def _services() -> list[Row]:
    def service(host: str, name: str, cpu: float, mem_mib: int, **fields: Any) -> Row:
        return on_host(host, name=name, kind="unit", state="running", enabled=True, since_ms=17 * DAY_MS,
                       cpu=cpu, mem_bytes=mem_mib * MIB, restarts=0) | fields

    shop = {"kind": "container", "health": "healthy", "project": "shop", "start_order": 0}
    return [
        on_host("web-1", name="nginx.service", kind="unit", state="failed", failing=True, enabled=True,
                reason=NGINX_ERROR, since_ms=4 * MINUTE_MS, restarts=0),
        service("web-1", "shop-app-1", 0.14, 1900, image="shop:2.4", ports=[8080], restarts=1, **shop),
        service("web-1", "shop-db-1", 0.06, 2100, image="postgres:17", ports=[5432], **shop),
        service("web-1", "shop-cache-1", 0.01, 210, image="redis:8", **shop),
        service("web-1", "docker.service", 0.01, 96),
        service("db-1", "postgresql.service", 0.55, 6200),
        *(service(host, "ssh.service", 0.0, 8) for host in LIVE_HOSTS),
    ]


def _failures() -> list[Row]:
    def failure(host: str, age_s: int, daemon: str, reason: str, **fields: Any) -> Row:
        return fake_lists.failure(age_s, "start_daemon", daemon, **on_host(host, source="daemon", reason=reason, **fields))

    return [
        failure("web-1", 31, "mailer", MAILER_ERROR, until_ms=28_000),
        failure("web-1", 93, "mailer", MAILER_ERROR),
        failure("web-1", 410, "mailer", MAILER_ERROR),
        failure("web-1", 2570, "queue", "killed: out of memory"),
        failure("edge-2", 500, "tunnel", "exit status 255: connection reset"),
    ]


def _disks() -> list[Row]:
    def disk(host: str, mount: str, used: float, size_gib: int, **fields: Any) -> Row:
        return on_host(host, mount=mount, used=used, size_bytes=size_gib * GIB, inodes_used=used / 4, fstype="ext4",
                       free_bytes=round(size_gib * GIB * (1 - used)), device="/dev/sda1", state="ok") | fields

    return [
        disk("nas", "/srv", 0.93, 3600, state="full", device="/dev/md0", full_in_ms=2 * DAY_MS,
             since_ms=3 * HOUR_MS, reason="93% used, full in 2 days at this rate"),
        disk("nas", "/", 0.21, 48),
        disk("web-1", "/srv", 0.31, 450, device="/dev/sdb1"),
        *(disk(host, "/", HOSTS[host].disk, 48) for host in LIVE_HOSTS if host != "nas"),
    ]


def _hardware() -> list[Row]:
    drives = [
        on_host(host, kind="drive", name=name, state="ok", temperature=celsius, model="WDC WD40EFRX", age_ms=MINUTE_MS)
        for host in ("web-1", "nas")
        for name, celsius in (("/dev/sda", 34.0), ("/dev/sdb", 35.0))
    ]
    return [*drives, on_host("nas", kind="raid", name="md0", state="ok", age_ms=5000)]


def _patches() -> list[Row]:
    return [
        on_host(row["name"], manager="apt", pending=row["patches"], security=row["security_patches"], kept_back=[],
                reboot_needed=row["reboot_needed"], packages=PACKAGES[: row["patches"]], lists_age_ms=5 * HOUR_MS)
        for row in nodes()
        if row["name"] in LIVE_HOSTS
    ]


def _check_history(name: str, error: str | None) -> Row:
    def periods(count: int, length_ms: int) -> list[Row]:
        rows = [{"at_ms": WALL_MS - (count - index) * length_ms, "up_ms": length_ms, "partial_ms": 0, "down_ms": 0,
                 "took_ms": took_us / 1000} for index, took_us in enumerate(series(name, 2000, count, spike=2000))]
        rows[-1]["down_ms"] = 4 * MINUTE_MS if error else 0
        return rows

    changes = [{"at_ms": WALL_MS - 9 * DAY_MS, "state": "up", "reason": ""}]
    if error:
        changes.append({"at_ms": WALL_MS - 4 * MINUTE_MS, "state": "down", "reason": error})
    return {"half_hours": periods(48, HOUR_MS // 2), "days": periods(30, DAY_MS), "changes": changes}


def _checks() -> list[Row]:
    def check(name: str, kind: str, target: str, host: str, error: str | None = None, **fields: Any) -> Row:
        results = [on_host(each, ok=not error, took_ms=2.0, age_ms=4000, detail=error) for each in ("db-1", "nas")]
        return {"name": name, "mesh": "lab", "kind": kind, "target": target, "state": "down" if error else "up",
                "reason": error, "since_ms": 9 * DAY_MS, "uptime": 1.0, "took_ms": 2.0, "recent": "u" * 24,
                "results": results, "history": _check_history(name, error), "hosts": [on_host(host)]} | fields

    return [
        check("shop", "http", "https://shop.example/", "web-1", "connection refused", uptime=0.994,
              recent="u" * 23 + "d", since_ms=4 * MINUTE_MS, took_ms=None, cert_left_ms=61 * DAY_MS),
        check("ssh", "tcp", "tcp://web-1:22", "web-1"),
        check("postgres", "tcp", "tcp://db-1:5432", "db-1", recent="u" * 9 + "p" + "u" * 14, uptime=0.9993),
    ]


def _alerts() -> list[Row]:
    def alert(host: str, name: str, subject: str, text: str, age_ms: int, state: str = "firing") -> Row:
        return on_host(host, id=node_id(subject)[:6], name=name, subject=subject, text=text, state=state, builtin=True,
                       since_ms=age_ms, told_at_ms=WALL_MS - age_ms, to=["oncall"], by="gateway")

    return [
        alert("web-3", "host down", "web-3", "web-3 is dead: no response", 2 * MINUTE_MS),
        alert("web-1", "service failed", "nginx.service", f"nginx failed: {NGINX_ERROR}", 4 * MINUTE_MS),
        alert("nas", "disk full", "/srv", "/srv on nas is 93% full", 3 * HOUR_MS),
        alert("edge-2", "host down", "edge-2", "edge-2 is dead: no response", 7 * HOUR_MS, "over"),
    ]


def _page_extras(host: str) -> Row:
    if host == "web-1":
        config = "/etc/nginx/conf.d/shop.conf"
        return {"changes": [{"kind": "file", "subject": config, "text": config, "before_ms": 123_000}]}
    if host != "web-3":
        return {}
    last_seen = {
        "age_ms": 2 * MINUTE_MS, "cpu": 0.19, "mem": 0.48, "disks": [{"path": "/", "used": 0.35}], "commands": [],
        "lines": [{"at_ms": WALL_MS - 125_000, "source": "kernel", "text": "eth0: link is down"}],
        "processes": [on_host(host, pid=1904, user="shop", cpu=0.17, mem_bytes=3 * GIB, command="gunicorn shop.wsgi")],
    }
    return {"answered_by": "nas", "age_ms": 2 * MINUTE_MS, "last_seen": last_seen,
            "daemons": [fake_lists.daemon("queue", host, 4) | on_host(host)]}


def _lists() -> dict[str, list[Row]]:
    config = "/etc/nginx/conf.d/shop.conf"
    return {
        "daemons": _daemons(),
        "services": _services(),
        "failures": _failures(),
        "disks": _disks(),
        "hardware": _hardware(),
        "patches": _patches(),
        "images": [],
        "checks": _checks(),
        "alerts": _alerts(),
        "changes": [
            on_host("web-1", at_ms=WALL_MS - 243_000, kind="file", subject=config, text=f"{config} changed"),
            on_host("db-1", at_ms=WALL_MS - HOUR_MS, kind="package", subject="libc6", text="libc6 2.41-11 → 2.41-12"),
        ],
        "processes": [
            on_host("db-1", pid=812, user="postgres", cpu=0.55, mem_bytes=6 * GIB, since_ms=17 * DAY_MS,
                    command="postgres: shop SELECT", service="postgresql.service"),
            on_host("web-1", pid=2210, user="shop", cpu=0.14, mem_bytes=1900 * MIB, since_ms=42 * MINUTE_MS,
                    command="gunicorn shop.wsgi", service="shop-app-1"),
        ],
        "logins": [on_host("web-1", user="ops", terminal="pts/0", remote="10.0.0.9", since_ms=12 * MINUTE_MS)],
        "chains": [fake_lists.chain("site.tar", 2, 2, mesh="lab", leader="nas", holders=["nas", "db-1"])],
        "contacts": [{"name": "oncall", "mesh": "lab", "service": "ntfy", "by": "ops", "at_ms": WALL_MS - DAY_MS}],
    }
# fmt: on


class SampleClient(FakeClient):
    """A fake agent on `gateway`. Replace an entry of `lists` by other rows or by an exception to vary the scene."""

    def __init__(self, hosts: int = len(HOSTS)) -> None:
        super().__init__()
        self.hello |= {
            "id": node_id("gateway"),
            "name": "gateway",
            "mesh": "lab",
            "kind": "gateway",
            "role": "admin",
        }
        self.nodes = {row["id"]: row for row in nodes(hosts)}
        self.lists = {name: self._of_known_hosts(rows, "node_id") for name, rows in _lists().items()}
        self.own_events = self._of_known_hosts(_events(), "id")
        self.past_rows = []
        self.audit_rows = [
            fake_lists.op(-1330, "update", int(node_id("edge-2"), 16), operator="ops"),
            fake_lists.op(-41, "drain", int(node_id("web-2"), 16), operator="ops"),
        ]
        self.long_logs["nginx.service"] = [
            (WALL_MS - 241_000, "Starting nginx.service..."),
            (WALL_MS - 240_000, '[emerg] unknown directive "servr_name" in /etc/nginx/conf.d/shop.conf:3'),
            (WALL_MS - 240_000, "configuration file /etc/nginx/nginx.conf test failed"),
        ]
        rows = list(self.nodes.values())
        firing = sum(alert["state"] == "firing" for alert in self.lists["alerts"])
        self.put(
            fake_nodes.first_frame(
                rows,
                me=self.hello,
                events=self.own_events,
                counters={},
                meshes=_meshes(rows),
                alerts=firing,
                alert_gaps={row["mesh"]: None for row in rows},
            )
        )

    def _of_known_hosts(self, rows: list[Row], key: str) -> list[Row]:
        return [row for row in rows if key not in row or row[key] in self.nodes]

    async def fetch(self, spec: ListSpec[Any], query: Query | None = None) -> Listing:
        query = query or Query()
        self.lists.setdefault(spec.name, [])
        listing = await super().fetch(spec, query)
        if query.nodes is not None:
            listing.rows[:] = [row for row in listing.rows if row.data.get("node_id") in (None, *query.nodes)]
        if spec.name == "services" and not query.all:
            listing.rows[:] = [row for row in listing.rows if row.failing]
        return listing

    async def node(self, node_id: str, *, whole_report: bool = False) -> Row:
        page = await super().node(node_id)
        row = self.nodes[node_id]
        page = page | {
            "node": row,
            "answered_by": row["name"],
            "peers": [],
            "daemons": [daemon for daemon in _daemons() if daemon["node_id"] == node_id],
            "recent_failures": [failure for failure in _failures() if failure["node_id"] == node_id],
        }
        return page | _page_extras(row["name"])

    async def events(self, limit: int, node: str | None = None) -> list[Row]:
        return [event for event in self.own_events if node in (None, event["id"])]

    async def ask(self, method: Method, params: Any = None) -> Any:
        if method is not SERVICE_HISTORY:
            return await super().ask(method, params)
        self.polled.append(f"service_history {params.service}")
        # Each service has grown by 1 MiB an hour for a week.
        hours = [ServiceHour(0.004, 0.008, mib << 20, (mib + 2) << 20) for mib in range(12, 180)]
        from_ms = params.to_ms - len(hours) * SERVICE_STEP_MS + 60_000
        return ServiceHistory("unit", params.service, from_ms, hours, from_ms, params.to_ms)

    async def history(self, node: str, from_ms: int, to_ms: int, now_ms: int, steps: int) -> Row:
        self.polled.append(f"history {node}")
        row = self.nodes[node]
        missing = steps * max(0, row["last_seen_ms"] - (now_ms - to_ms)) // (to_ms - from_ms)

        def recorded(key: str, scale: int, noise: float, spike: float = 0.0) -> list[int | None]:
            return [*series(node + key, row[key] * scale, steps - missing, noise, spike), *[None] * missing]

        cpu = recorded("cpu", 1000, 0.5, (0.85 - row["cpu"]) * 900)
        mem = recorded("mem", 1000, 0.03, 60)
        course = {
            "from_ms": from_ms,
            "to_ms": to_ms,
            "cpu": cpu,
            "cpu_most": cpu,
            "mem": mem,
            "mem_most": mem,
            "disk": recorded("disk", 1000, 0.0),
            "figures": {
                key: recorded(key, 1, 0.9, row[key]) for key in ("net_in_bytes_s", "net_out_bytes_s")
            },
        }
        course["figures"] |= {
            "read_bytes_s": series(node + "read", 6 * MIB, steps, 0.9, 30 * MIB),
            "write_bytes_s": series(node + "write", 2 * MIB, steps, 0.9),
            "temperature": series(node + "temperature", 480, steps, 0.08, 150),
        }
        return {
            "node_id": node,
            "from_replica": None,
            "last_ms": now_ms - row["last_seen_ms"],
            "course": course,
        }
