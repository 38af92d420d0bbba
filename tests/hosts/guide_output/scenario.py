"""The scenario behind the guides' output. Each step either changes the hosts or is a block of a guide."""

from collections.abc import Callable, Iterator

from tests.certificates import self_signed
from tests.hosts.guide_output.block import Block
from tests.hosts.guide_output.lab import HOSTS, Lab
from tests.hosts.hypervisors import create_container, create_vm, install_hypervisors
from tests.hosts.repositories import AptRepository
from tests.manual import block_with
from tests.waiting import wait_until

SHOP_SITE = (
    "server { listen 443 ssl; ssl_certificate /srv/cert.pem; ssl_certificate_key /srv/key.pem; return 200; }"
)
GATUS_CONFIG = """\
endpoints:
  - name: wiki
    url: https://wiki.example.org/
    interval: 5m
    conditions: ["[STATUS] == 200"]
"""
ANY_HOST = "|".join(HOSTS)
NGINX_FAILED = "service failed: nginx.service on web-2"


def _append_to_spec(lab: Lab, *phrases: str) -> None:
    """Appends the manual's examples that contain these phrases to fleet.toml."""
    spec = (lab.operator.home / "fleet.toml").read_text()
    lab.operator.write("fleet.toml", "\n".join([spec, *map(block_with, phrases)]))


def publish_updates(lab: Lab) -> None:
    lab.registry.release("app", 2)
    for name in HOSTS:
        repository = AptRepository(lab[name])
        repository.add("libshop", "1.4", installed=True)
        repository.add("libshop", "1.5", security=True)
        repository.publish()


def mount_disks(lab: Lab) -> None:
    for name, folder, used in (("web-1", "www", "20m"), ("db-1", "data", "60m")):
        lab[name].output(f"mount --mkdir -t tmpfs -o size=200m {folder} /srv/{folder}")
        lab[name].output(f"mkdir /srv/{folder}/shop && fallocate -l {used} /srv/{folder}/shop/content")


def add_contacts(lab: Lab) -> None:
    for name in ("phone", "boss"):
        lab.operator.output(f"qd contacts add {name} ntfy://laptop:8090/{name}")


def save_suggestions(lab: Lab) -> None:
    def is_complete() -> bool:
        spec = lab.operator.output("qd suggest | tee fleet.toml")
        return all(f"{name}-nginx" in spec for name in HOSTS)

    wait_until(is_complete, "every host has suggested its checks")


def replace_checks(lab: Lab) -> None:
    lab["web-1"].write("usr/local/bin/check-mail-queue", "#!/bin/sh\necho 3 messages queued\n")
    lab["web-1"].output("chmod +x /usr/local/bin/check-mail-queue")
    lab.operator.write("fleet.toml", "")
    _append_to_spec(lab, "the job must succeed by 04:00", 'name = "mail-queue"')
    lab.operator.output("qd apply fleet.toml")


def write_route(lab: Lab) -> None:
    _append_to_spec(lab, 'to = ["boss"]\n    after = "15m"')


def write_daemon(lab: Lab) -> None:
    _append_to_spec(lab, "-m http.server 8099")


def serve_shop(lab: Lab) -> None:
    server = lab["web-1"]
    certificate, _ = self_signed(server.root / "srv", "shop.example.org", days_left=80)
    server.write("etc/nginx/conf.d/shop.conf", SHOP_SITE)
    server.output("systemctl reload nginx")
    for name in HOSTS:
        lab[name].write("etc/ssl/certs/ca-certificates.crt", certificate.read_text())
        lab[name].output(f"echo {server.addr} shop.example.org >>/etc/hosts")


def break_nginx(lab: Lab) -> None:
    lab["web-2"].write("etc/nginx/conf.d/gzip.conf", "gzip_level 5;\n")
    lab["web-2"].output("sleep 5; ! systemctl restart nginx")


def write_input_files(lab: Lab) -> None:
    lab.operator.write("config.yaml", GATUS_CONFIG)
    lab.operator.write(".env", "")
    lab.operator.write(
        "fleet.toml", '[[check]]\nname = "shop"\nurl = "https://shop.example.org/"\ntimout = "3s"\n'
    )


def create_guests(lab: Lab) -> None:
    install_hypervisors(lab["hv"])
    create_container(lab["hv"], "dns")
    create_vm(lab["hv"], "db")


def fail_backup(lab: Lab) -> None:
    lab["web-1"].output("! qd heartbeat backup -- sh -c 'echo repository is locked; exit 11'")


def fill_disk(lab: Lab) -> None:
    lab["db-1"].output("mkdir /srv/data/dumps && fallocate -l 128m /srv/data/dumps/shop.sql")


def make_read_only(lab: Lab) -> None:
    lab["db-1"].output(
        "mkdir -m 700 /srv/private && mount --mkdir -t tmpfs -o size=100m data /srv/private/data"
    )
    lab.operator.output("qd deploy root@db-1 --read-only")


def deploy_second_site(lab: Lab) -> None:
    lab.operator.output("qd deploy root@hv --mesh shop --kind gateway")


def crash_guest(lab: Lab) -> None:
    wait_until(lambda: len(lab.operator.ask("services", "kind:guest")) == 2, "the guests are listed")
    lab["hv"].output("kill -9 $(cat /run/libvirt/qemu/db.pid)")


STEPS: tuple[Block | Callable[[Lab], None], ...] = (
    # Healthy hosts
    publish_updates,
    mount_disks,
    Block(
        "tutorial", "$ qd deploy root@web-1 root@web-2 root@db-1 --mesh lab", keep="^continue|^HOST|  done"
    ),
    Block("tutorial", "$ qd status", until=r"all healthy\n  note: no contact"),
    Block("troubleshooting", "$ qd doctor", keep="^ok|no contact", until="no contact", varies=ANY_HOST),
    add_contacts,
    Block(
        "tutorial",
        "$ qd services web-1 --all",
        keep=r"^(SERVICE|nginx|shop)",
        cut_at="RESTARTS",
        until="nginx.*shop-db",
    ),
    Block("tutorial", "$ qd disks", keep="^NODE|/srv", until="/srv/data.*/srv/www"),
    Block(
        "tutorial", "$ qd restart web-1/nginx", keep="(?i)restart|^continue", varies="(?<=s, ).*(?=: nginx)"
    ),
    Block(
        "commands",
        "$ qd run all -- systemctl is-active nginx",
        keep=r"^type|^\S+:$|^  active|exit",
        varies=ANY_HOST,
    ),
    Block(
        "access",
        "$ qd audit",
        keep="^AT|  restart  |  run  ",
        cut_at="REASON",
        until="restart(.*  run  ){3}",
        varies=ANY_HOST,
    ),
    Block("tutorial", "$ qd patches --refresh", until="(libshop.*){3}"),
    Block("patching", "$ qd patches web-1", until="PACKAGE"),
    Block(
        "patching",
        "$ qd patch all --dry-run",
        keep="^each|^NODE|libshop",
        until="(libshop.*){3}",
        varies=ANY_HOST,
    ),
    save_suggestions,
    Block("tutorial", "$ qd apply fleet.toml", keep="^spec|web-2|^apply"),
    Block("tutorial", "$ qd checks state:down", until="none of"),
    Block("tutorial", "$ qd doctor", keep="^ok|^WRONG", until="^ok"),
    replace_checks,
    write_route,
    Block("routing", "$ qd apply fleet.toml", keep="boss|after"),
    write_daemon,
    Block("daemons", "$ qd apply fleet.toml", keep="^(?!signed)", varies=ANY_HOST),
    serve_shop,
    Block("checks", "$ qd checks add shop https://shop.example.org/health", keep="^(?!signed)"),
    Block("notifications", "$ qd alerts --test 'disk full'", until="test sent", varies=ANY_HOST),
    Block("metrics", "$ qd history web-1/nginx --for 30d", keep="nginx|peak", until="peak"),
    # Only slow hosts have the column RTT.
    Block(
        "tutorial",
        "$ qd nodes",
        cut_at="SEEN",
        until="(● alive.*){3}",
        varies=r"(?<=DISK).*(?=ADDR)|%[^%\n]*:7420",
    ),
    # nginx fails. Its alert takes a minute, which the next steps use.
    break_nginx,
    write_input_files,
    Block("importing", "$ qd import config.yaml --env-file .env", keep=r"^\[\[|^\w+ = |converted;"),
    Block("configuration", "$ qd apply --check fleet.toml", until="timout"),
    Block("images", "$ qd images --refresh", keep="^NODE|shop", cut_at="PREVIOUS", until="pending.*current"),
    Block("images", "$ qd images update all/shop --dry-run", keep="updates|started", until="updates shop"),
    Block("disaster-recovery", "$ qd forget web-2 --stolen --dry-run", until="revoke root@web-2"),
    create_guests,
    Block("tutorial", NGINX_FAILED, until="Changed", varies=r"alert \w+"),
    Block(
        "alerts",
        "$ qd alerts",
        keep="STATE|nginx|escalates",
        cut_at="TEXT",
        until="phone",
        varies=r"\w+(?= +phone)",
    ),
    Block(
        "alerts", "$ qd alerts show nginx", keep=r"^(TIMELINE|$|\d|CONTACTS|boss|phone)", until="phone +sent"
    ),
    Block("services", "$ qd services", keep="^SERVICE|[✕●]", until="gzip.*● running", varies=ANY_HOST),
    Block("logs", "$ qd logs web-2/nginx", keep="emerg|test failed|Control|Failed with", until="Failed with"),
    Block(
        "causes",
        "$ qd changes web-2 --since 2h",
        keep="^AT|libshop|gzip.conf",
        cut_at="BY",
        until="gzip.conf",
    ),
    Block("commands", "$ qd reach web-2:80", until="(connection refused.*){3}"),
    # More failures
    fail_backup,
    fill_disk,
    Block("command-checks", "$ qd check mail-queue", keep="^mail-queue|^  web-1", until="queued"),
    Block("heartbeats", "check failed: backup", keep="^(?!Changed)", until="locked", varies=r"alert \w+"),
    Block("checks", "$ qd checks", cut_at="TARGET", until="✕ backup.*● mail-queue.*● shop"),
    Block("disks", "$ qd disks", keep="^NODE|/srv", cut_at="REASON", until="full.*/srv/www"),
    Block("disks", "$ qd du db-1:/srv/data", until="dumps"),
    Block("causes", "$ qd status", keep="^(?!  note)", until="3 problems"),
    # Other kinds of hosts
    make_read_only,
    Block("read-only", "$ qd unwatched", keep="^NODE|/srv/private", until="/srv/private"),
    deploy_second_site,
    Block("sites", "$ qd meshes", keep=r"^\w", cut_at="LEASE", until=r"\nlab .*\nshop ", varies=ANY_HOST),
    crash_guest,
    Block("guests", "$ qd services kind:guest", keep="^SERVICE|[✕●]", until="failed.*running"),
    Block("hosts", "$ qd undeploy root@web-2", keep="will|^continue|^HOST|  done"),
)
BLOCKS = [step for step in STEPS if isinstance(step, Block)]


def play(lab: Lab) -> Iterator[Block]:
    """Runs the steps that change the hosts, and yields each block when it is time to capture it."""
    for step in STEPS:
        if isinstance(step, Block):
            yield step
        else:
            step(lab)
