"""The steps of which the drills are made. A text is a shell command for root on web-3."""

import json
import os
import signal
import time
from collections.abc import Mapping

from tests.certificates import self_signed
from tests.drills.drill import Action, run_once, run_script
from tests.drills.lab import HOSTS, Lab
from tests.hosts.downloads import debian_template, run
from tests.hosts.engines import DOCKER_SETTINGS, IMAGE, PODMAN_SETTINGS, PODMAN_STORAGE
from tests.hosts.hypervisors import create_container, install_hypervisors
from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.patch_lab import WINDOW, shop
from tests.hosts.receivers import MAIL_LOGIN
from tests.hosts.repositories import AptRepository
from tests.hosts.test_deploy import build_release
from tests.waiting import wait_until

STATE = "/var/lib/quarterdeck"


def on(name: str, command: str) -> Action:
    return lambda lab: run_script(lab.network[name], command)


def qd(line: str) -> Action:
    return lambda lab: lab.operator.output(f"qd {line}")


def write(name: str, text: str, machine: str = "") -> Action:
    return lambda lab: (lab.network[machine] if machine else lab.host).write(name.lstrip("/"), text)


def pause(seconds: float) -> Action:
    return lambda lab: time.sleep(seconds)


def shown(line: str, word: str) -> Action:
    """Waits until the output of `qd LINE` has a word."""

    def wait(lab: Lab) -> None:
        wait_until(
            lambda: word in lab.operator.shell(f"qd {line}").stdout,
            lambda: f"`qd {line}` shows {word}:\n{lab.operator.shell(f'qd {line} 2>&1').stdout}",
            120,
            2,
        )

    return wait


# Hosts


def _ip_link(host: NspawnHost, words: str) -> None:
    run("nsenter", "--net", f"--target={host.init_pid}", "ip", "link", *words.split())


def cable(state: str, name: str = "web-3") -> Action:
    return lambda lab: _ip_link(lab.network[name], f"set host0 {state}")


def unplug(*names: str) -> Action:
    """Cuts the power of hosts in the same instant. They stand still and lose their cable first, or the kernel would close
    their connections, as no host without power does."""

    def cut(lab: Lab) -> None:
        hosts = [lab.network[name] for name in names]
        for host in hosts:
            (host.cgroup / "cgroup.freeze").write_text("1")
        for host in hosts:
            _ip_link(host, "delete host0")
            host.unplug()
            (host.cgroup / "cgroup.freeze").write_text("0")

    return cut


def boot(*names: str) -> Action:
    return lambda lab: lab.boot(*map(lab.network.__getitem__, names))


def _signal(service: str, machine: str, number: int) -> Action:
    """Signals a service from outside, because a login waits for D-Bus."""

    def send(lab: Lab) -> None:
        cgroup = lab.network[machine].cgroup / f"payload/system.slice/{service}.service"
        pids = [pid for file in cgroup.rglob("cgroup.procs") for pid in file.read_text().split()]
        assert pids, f"{service} doesn't run"
        for pid in pids:
            os.kill(int(pid), number)

    return send


def freeze(service: str, machine: str = "web-3") -> Action:
    return _signal(service, machine, signal.SIGSTOP)


def thaw(service: str, machine: str = "web-3") -> Action:
    return _signal(service, machine, signal.SIGCONT)


def agent_setting(line: str) -> Action:
    """Restarts the agent with one more line in its unit."""
    text = f"[Service]\n{line}\n"
    restart = "systemctl daemon-reload; systemctl restart quarterdeck"
    return write("/etc/systemd/system/quarterdeck.service.d/drill.conf", text), restart, all_alive


def all_alive(lab: Lab) -> None:
    wait_until(lambda: lab.operator.sees(*HOSTS), "all hosts are alive", 120, 2)


def boot_clone(lab: Lab) -> None:
    """Boots a copy of web-3's disk with another address, as the machine `clone`."""
    lab.boot(lab.network.add("clone", lab.disks / lab.host.name))


CLONE_IS_REFUSED = on(
    "clone", "timeout 60 sh -c 'until journalctl -u quarterdeck | grep rekey; do sleep 1; done'"
)


def await_port_owner(lab: Lab) -> None:
    """Waits until web-3 knows that nginx serves the port of a new check. The agent scans for that every ten seconds."""

    def is_known() -> bool:
        services = lab.operator.ask("services", "web-3", "--all")
        return any(row["name"] == "nginx.service" and row["ports"] for row in services)

    wait_until(is_known, "the port of the check is attributed to nginx", 90, 3)


def reboot(lab: Lab) -> None:
    boot_id = "cat /proc/sys/kernel/random/boot_id"
    before = run_script(lab.host, boot_id)
    run_once(lab.host, "systemctl reboot")  # the reboot may cut the connection, so ssh's status says nothing
    wait_until(lambda: lab.host.ssh(boot_id).stdout not in ("", before), "web-3 is back", 170, 2)


def restore_snapshot(lab: Lab) -> None:
    state = lab.host.root / STATE.lstrip("/")
    run("rm", "-r", state)
    run("cp", "-a", lab.host.root / "srv/snapshot", state)


def upgrade_quarterdeck(lab: Lab) -> None:
    wheels = build_release(lab.operator, lab.network.folder, "0.90.0", broken_on="")
    rows = lab.operator.deploy(*(f"root@{name}" for name in HOSTS), "--wheels", wheels)
    assert {(row["result"], row["version"]) for row in rows} == {("done", "0.90.0")}, rows


OPEN_CONSOLE = (
    on("laptop", "systemd-run -u console --uid ann -E TERM=xterm script -qc 'bash -lc qd' /dev/null"),
    shown("nodes --via web-1 --json", '"console"'),
)

# Services and containers

APP = "while test -e /srv/app/db; do sleep 1; done; sleep 3; echo panic: no database >&2; exit 2"
"""A program that runs while it has its database."""
LOSE_DATABASE, RESTORE_DATABASE = "rm /srv/app/db", "mkdir -p /srv/app; touch /srv/app/db"


def app_unit(settings: str) -> Action:
    """Starts an enabled service that exits with 0 without its database, and with 143 when it is stopped."""
    script = (
        'trap "exit 143" TERM; while test -e /srv/app/db; do sleep 1; done; echo ERROR no database; sleep 0.2'
    )
    unit = f"[Service]\nExecStart=sh -c '{script}'\n{settings}\n[Install]\nWantedBy=multi-user.target\n"
    return (RESTORE_DATABASE, write("/etc/systemd/system/app.service", unit), "systemctl enable --now app")


BOUND_UNIT = (
    write("/etc/systemd/system/db.service", "[Service]\nExecStart=sleep infinity\nRestart=on-failure\n"),
    app_unit("[Unit]\nBindsTo=db.service\nAfter=db.service"),
)
LOOPING_UNIT = (
    RESTORE_DATABASE,
    write(
        "/etc/systemd/system/app.service",
        f"[Service]\nExecStart=sh -c '{APP}'\nRestart=always\nRestartSec=1\n",
    ),
    "systemctl start app",
)
START_USER_UNIT = "runuser -u eva -- env XDG_RUNTIME_DIR=/run/user/4000 systemctl --user start app"
USER_UNIT = (
    RESTORE_DATABASE,
    # journald can attribute a line to a user's unit only while the process exists, so the process delays its exit.
    write(
        "/etc/systemd/user/app.service",
        f"[Service]\nExecStart=sh -c '{APP.replace('exit', 'sleep 3; exit')}'\n",
    ),
    "useradd -m -u 4000 eva; loginctl enable-linger eva; systemctl start user@4000",
    START_USER_UNIT,
)
TIMER = (
    RESTORE_DATABASE,
    write(
        "/etc/systemd/system/dump.service", "[Service]\nType=oneshot\nExecStart=cp /srv/app/db /srv/dump\n"
    ),
    write("/etc/systemd/system/dump.timer", "[Timer]\nOnActiveSec=1\nAccuracySec=1\n"),
)


def frequent_job(script: str) -> Action:
    """Starts the timer of the job `dump`, which is due every 30 s."""
    return (
        RESTORE_DATABASE,
        write("/etc/systemd/system/dump.service", f"[Service]\nType=oneshot\nExecStart=sh -c '{script}'\n"),
        write("/etc/systemd/system/dump.timer", "[Timer]\nOnCalendar=*:*:0/30\nAccuracySec=1\n"),
        "systemctl start dump.timer",
    )


RUN_ALL_TIMERS = "systemctl start $(systemctl show --value -p Unit '*.timer')"


def workers(count: int) -> Action:
    unit = write("/etc/systemd/system/worker@.service", "[Service]\nExecStart=sleep 99999\n")
    return unit, f"systemctl start $(seq -f worker@%g {count})"


def three_times(command: str) -> Action:
    """Runs a command three times, too far apart for a crash loop."""
    return command, pause(70), command, pause(70), command


ENGINES: Mapping[str, Action] = {
    "podman": (
        write("/etc/containers/containers.conf", f"{PODMAN_SETTINGS}service_timeout = 0\n"),
        write("/etc/containers/storage.conf", PODMAN_STORAGE),
        "systemctl start podman.socket podman.service",
    ),
    "docker": (
        write("/etc/docker/daemon.json", json.dumps(DOCKER_SETTINGS)),
        "groupadd -r docker; systemctl start docker",
    ),
}
HEALTH_CHECK = "--health-cmd 'test -e /srv/app/db || { echo no database; exit 1; }' --health-interval 3s --health-retries 2"
OF_COMPOSE = "--label com.docker.compose.config-hash=1 --label com.docker.compose.oneoff=False"
NEW_IMAGE = "tar -cC /tmp/image . | docker import - box"
COMPOSE = "cd /srv/app; docker-compose"
COMPOSE_FILE = f"""\
services:
  app:
    image: box
    command: [/bin/sh, -c, "{APP}"]
    network_mode: none
    stop_grace_period: 2s
    volumes: [/srv/app:/srv/app]
"""


def engine(name: str) -> Action:
    """Starts Podman or Docker, with the image `box`."""
    return ENGINES[name], IMAGE.format(engine=name), RESTORE_DATABASE


def container(name: str, options: str, script: str = APP) -> Action:
    """Starts an engine and its container `app`, and waits until the agent has seen it."""
    start = (
        f"{name} run -d --name app --network none -v /srv/app:/srv/app {options} box /bin/sh -c '{script}'"
    )
    return engine(name), start, shown("services app", "running")


def lxc_guest(lab: Lab) -> None:
    """Installs LXC, and starts the container `mail`, which also starts at boot."""
    install_hypervisors(lab.network["web-3"])
    create_container(lab.network["web-3"], "mail")


def swarm_service(script: str = APP) -> Action:
    """Makes web-3 a swarm with the service `app`, and waits until the agent has seen its task."""
    options = "-d --no-resolve-image --network host --mount type=bind,src=/srv/app,dst=/srv/app"
    return (
        engine("docker"),
        "docker swarm init --advertise-addr 127.0.0.1",
        f"docker service create {options} --name app box /bin/sh -c '{script}'",
        shown("services web-3 --all", "app.1"),
    )


def add_debian_13(lab: Lab) -> None:
    """Deploys web-4, on which the further steps of the drill take place."""
    (lab.host,) = lab.network.up("web-4", templates={"web-4": debian_template("trixie")})
    lab.hosts.append(lab.host)
    lab.host.write(
        "etc/containers/storage.conf", PODMAN_STORAGE
    )  # before the agent's first question starts Podman
    lab.operator.make_mesh("web-4")


COMPOSE_PROJECT = (
    engine("docker"),
    write("/srv/app/docker-compose.yml", COMPOSE_FILE),
    f"{COMPOSE} up -d",
    shown("services web-3 --all", "app_app_1"),
)
START_AT_BOOT = (
    f"systemctl enable docker; echo '    restart: always' >>/srv/app/docker-compose.yml; {COMPOSE} up -d"
)
UPDATE_IMAGE = f"touch /tmp/image/new; {NEW_IMAGE}; {COMPOSE} up -d"

# Storage

DATA_DISK = (
    "mount -t tmpfs -o size=100m,nr_inodes=200 data /mnt; mkdir /mnt/logs",
    shown("disks web-3", "/mnt"),
)
SHARE = (
    "test -e /dev/fuse || mknod /dev/fuse c 10 229; mkdir /srv/export; mount -t tmpfs -o size=10m export /srv/export",
    "systemd-run -u share bindfs -f -o subtype=sshfs,fsname=nas:/export /srv/export /mnt",
    shown("disks web-3", "/mnt"),
)


def acknowledge(lab: Lab) -> None:
    lab.operator.output(f"qd ack {lab.operator.ask('alerts')[0]['id']}")


# Checks. The laptop serves the sites, so that no agent knows more of them than a probe does.

SITE, PUBLIC = "10.98.0.11:8080", ("203.0.113.15", "203.0.113.16")
"""The public addresses are those for documentation, and lead to the laptop."""
WELL, BAD_GATEWAY = "return 200 welcome;", "location / { proxy_pass http://127.0.0.1:9; }"
NAMES = ("shop", "blog", "wiki")
EVERY_S = 5


def check(name: str, url: str, more: str = "") -> str:
    return f'[[check]]\nname = "{name}"\nurl = "{url}"\nevery = "{EVERY_S}s"\n{more}\n'


def heartbeat(name: str, every: str, grace: str, more: str = "") -> str:
    return f'[[check]]\nname = "{name}"\nheartbeat = "{every}"\ngrace = "{grace}"\n{more}\n'


def move_backup_to_last_minute(lab: Lab) -> None:
    """Reschedules the heartbeat to a time of day that has just passed, 10 to 70 seconds ago."""
    at = time.gmtime(time.time() - 10)
    lab.operator.apply(heartbeat("backup", f"{at.tm_min} {at.tm_hour} * * *", "5s", 'timezone = "UTC"'))


def site(directives: str, certificate: str = "") -> Action:
    """Has the laptop's nginx answer like this; with TLS, if one of the `certificates` is named."""
    files = f"ssl_certificate /srv/{certificate}/cert.pem; ssl_certificate_key /srv/{certificate}/key.pem;"
    listen = f"listen 8080 ssl; {files}" if certificate else "listen 8080;"
    settings = write("/etc/nginx/conf.d/site.conf", f"server {{ {listen} {directives} }}\n", "laptop")
    return settings, on("laptop", "systemctl restart nginx")


def redirecting_site(certificate: str) -> Action:
    """Has the shop, whose certificate is good, redirect to another port with this one."""
    files = f"ssl_certificate /srv/{certificate}/cert.pem; ssl_certificate_key /srv/{certificate}/key.pem;"
    target = write(
        "/etc/nginx/conf.d/target.conf", f"server {{ listen 8443 ssl; {files} {WELL} }}\n", "laptop"
    )
    return target, site("return 301 https://blog.example.test:8443/;", "good")


def public_sites(lab: Lab) -> None:
    """Gives shop.example.test and blog.example.test public addresses, and the certificates `good` and `ending`."""
    names, trusted = [f"{name}.example.test" for name in NAMES[:2]], ""
    for certificate, days_left in (("good", 80), ("ending", 5)):
        (folder := lab.laptop.root / "srv" / certificate).mkdir()
        file, _ = self_signed(folder, certificate, *names, days_old=90 - days_left, days_left=days_left)
        trusted += file.read_text()
    lab.laptop.output("; ".join(f"ip addr add {address}/32 dev lo" for address in PUBLIC))
    known = "".join(f"{address} {name}\n" for address, name in zip(PUBLIC, names, strict=True))
    for host in lab.hosts:
        host.write("etc/ssl/certs/ca-certificates.crt", trusted)
        host.output(f"ip route add 203.0.113.0/24 via {lab.laptop.addr}; printf '{known}' >>/etc/hosts")


CUT_LINE = on(
    "laptop",
    "nft 'table ip line { chain c { type filter hook input priority 0; ip daddr 203.0.113.0/24 drop; }; }'",
)
MEND_LINE = on("laptop", "nft delete table ip line")
START_RESOLVER = on(
    "laptop",
    "systemd-run -u resolver dnsmasq -k -R -u root --local=/lab.test/ --address=/lab.test/10.98.0.11",
)
USE_RESOLVER = tuple(write("/etc/resolv.conf", "nameserver 10.98.0.11\n", name) for name in HOSTS)
REPORT_OFTEN = "systemd-run sh -c 'while qd heartbeat backup; do sleep 15; done'"
TAKES_REPORTS = "until ls /var/spool/quarterdeck/*/*/socket; do sleep 1; done"
REPORT_EACH_MINUTE = (
    write("/srv/minutely", "while qd heartbeat backup; do sleep $((61 - $(date +%-S))); done\n"),
    "systemd-run sh /srv/minutely",
)


def change_clocks_soon(before: str, after: str) -> Action:
    """Gives all machines a time zone Europe/Berlin that changes within two minutes, as from `1 - CET` to `2 - CEST`."""

    def install(lab: Lab) -> None:
        at = time.strftime("%Y %b %d %H:%Mu", time.gmtime(time.time() + 120))
        for machine in lab.network.machines:
            machine.write("srv/zone", f"Zone Europe/Berlin {before} {at}\n{after}\n")
            machine.output("zic /srv/zone && ln -sf /usr/share/zoneinfo/Europe/Berlin /etc/localtime")

    return install


# Patches

BREAK_BOOT = (
    "touch /run/reboot-required; ln -s /lib/systemd/system/poweroff.target /etc/systemd/system/default.target"
)


def mend_boot(lab: Lab) -> None:
    (lab.host.root / "etc/systemd/system/default.target").unlink()


def package_upgrade(files: Mapping[str, str] | None) -> Action:
    """Installs the package `shop` with its service. The host's source has a newer one with these files, if any."""

    def publish(lab: Lab) -> None:
        repository = AptRepository(lab.host)
        repository.add("shop", "1", shop("1"), installed=True)
        repository.add("blog", "1")
        if files:
            repository.add("shop", "2", files)
        repository.publish()

    return publish


BUILD_INITRD = "head -c 1M /dev/zero >/boot/initrd.img || { echo 'E: mkinitramfs failure'; exit 1; }"


def sources_fail_for(days: int) -> Action:
    """Moves the first failure of each failing source that far into the past."""

    def age(lab: Lab) -> None:
        (path,) = (lab.host.root / STATE.lstrip("/")).glob("state/*/refresh.json")
        refresh = json.loads(path.read_text())
        for source in refresh["failed"]:
            source["since_ms"] -= days * 86_400_000
        path.write_text(json.dumps(refresh))

    return age


def shop_with_script(script: str) -> dict[str, str]:
    return {**shop("2"), "DEBIAN/postinst": f"#!/bin/sh\n{script}\n"}


def open_window(length: str = "3h", spec: str = "") -> Action:
    """Applies a spec with a patch window for web-3, and waits until that has opened."""

    def apply(lab: Lab) -> None:
        at_s = time.time() + 20
        window = WINDOW.format(at=time.gmtime(at_s)).replace("kind=compute", "node=web-3")
        lab.operator.apply(f'{spec}{window}window = "{length}"\n')
        time.sleep(max(0.0, at_s - time.time()))

    return apply


def upgraded(lab: Lab) -> None:
    wait_until(lambda: (lab.host.root / "etc/shop.conf").read_text() == "default 2\n", "the upgrade", 120, 1)


def gone(lab: Lab) -> None:
    wait_until(lambda: lab.host.ssh("true").returncode, "web-3 has shut down", 120, 2)


def job_is_done(lab: Lab) -> None:
    wait_until(lambda: lab.operator.ask("jobs")[0]["state"] != "running", "the job has ended", 1500, 10)
    assert (job := lab.operator.ask("jobs")[0])["state"] == "done", job


def cancel_job(lab: Lab) -> None:
    lab.operator.output(f"qd jobs cancel {lab.operator.ask('jobs')[0]['id']}")


# The way out


def mail_contact(to: str = "you@example.org", login: str = MAIL_LOGIN) -> Action:
    login = login.replace("/", "%2F").replace("@", "%40")
    return qd(f"contacts add mail 'mailtos://{login}@smtp.example.org?from=qd@example.org&to={to}'")


def mail_server(variable: str) -> Action:
    settings = write(
        "/etc/systemd/system/mailpit.service.d/drill.conf", f"[Service]\nEnvironment={variable}\n", "laptop"
    )
    return (
        settings,
        on("laptop", "systemctl daemon-reload; systemctl restart mailpit"),
        lambda lab: lab.receivers.wait(),
    )


def mailed_once(subject: str) -> Action:
    def count(lab: Lab) -> None:
        subjects = [mail["Subject"] for mail in lab.receivers.mails()]
        assert sum(each.startswith(subject) for each in subjects) == 1, subjects

    return count
