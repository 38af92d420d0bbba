"""Updates and rolls back images on two real hosts with Docker, Compose and Podman. Each test continues the previous one."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tests.hosts.image_lab import ImageLab, image_lab, start_quadlet
from tests.hosts.image_registry import LOGIN, PASSWORD, PRIVATE, PUBLIC, Mode
from tests.hosts.nspawn_hosts import USER, NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import Receivers
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

NAMES = ("web-1", "web-2")
FAST = ("--yes", "--settle", "6s")
MEDIA = f"""\
services:
  vpn:
    image: {PRIVATE}/vpn
    restart: always
    profiles: [extra]
    environment: {{PRICE: "5$$", TOKEN: "${{TOKEN}}", UNSET: null}}
    labels: {{rule: "a$$b"}}
    ports: ["127.0.0.1:8090-8091:80-81", "82/udp"]
    volumes: ["~/media:/media:ro", /cache]
    tmpfs: [/tmp]
    devices: ["/dev/null:/dev/sink"]
    hostname: tunnel
    secrets: [key]
    networks: [default, back]
  player:
    image: {PUBLIC}/player
    restart: always
    profiles: [extra]
    network_mode: service:vpn
    user: "0"
    entrypoint: sh -c
    command: ["trap 'exit 0' TERM; sleep 9999 & wait $$!"]
  worker:
    image: {PUBLIC}/worker
    restart: always
    deploy: {{replicas: 2}}
networks: {{back: {{}}}}
secrets: {{key: {{file: ./one.env}}}}
"""
BLOG = {
    "compose.yaml": f"""\
include: [cache/compose.yaml]
x-defaults: &defaults
  restart: on-failure:3
  logging: {{options: {{max-size: 1m}}}}
services:
  web:
    <<: *defaults
    image: {PUBLIC}/blog:${{TAG:-latest}}
    container_name: blog
    environment: [TZ=$TZ]
    env_file: [.env, {{path: local.env, required: false}}]
    ports: ["8070:80"]
    volumes: [./posts/:/posts, {{type: tmpfs, target: /scratch}}]
    tmpfs: /run:size=1m
    cap_add: [NET_ADMIN]
    cap_drop: [mknod]
    working_dir: /posts/
    hostname: ${{NODE:-blog}}
    domainname: lab.test
    dns: 127.0.0.2
    dns_search: lab.test
    dns_opt: ["ndots:1"]
    extra_hosts: {{four: 127.0.0.3, six: "::1"}}
    networks: {{default: {{aliases: [www]}}}}
    security_opt: ["no-new-privileges:true"]
    sysctls: {{net.ipv4.ip_unprivileged_port_start: 80}}
    ulimits: {{nofile: {{soft: 512, hard: 1024}}, core: 0}}
    group_add: [44]
    shm_size: 32m
    cpu_shares: 512
    deploy: {{resources: {{limits: {{memory: 128m, pids: 200}}}}}}
    oom_score_adj: 900
    stdin_open: true
    stop_signal: SIGTERM
    stop_grace_period: 2500ms
    depends_on: [cache]
    healthcheck: {{test: wget -qO- 127.0.0.1 || exit 1, interval: 3s}}
""",
    "compose.override.yaml": 'services: {web: {ports: !override ["${WEB_PORT}:80"], labels: [tier=front]}}\n',
    ".env": '# local settings\nTZ="Europe/Oslo"\nWEB_PORT=8071\n',
    "cache/compose.yaml": "services: {cache: {extends: {file: base.yaml, service: base}}}\n",
    "cache/base.yaml": f'services: {{base: {{image: "{PUBLIC}/blog", read_only: true, tmpfs: [/www]}}}}\n',
    "posts/first": "hello",
}


@pytest.fixture(scope="module")
def lab(operator: Operator) -> Iterator[ImageLab]:
    with image_lab(operator, NAMES) as made:
        operator.make_mesh(*NAMES)
        for host in made.hosts:
            host.output("docker exec shop-app-1 touch /data/mine; docker exec shop-db-1 touch /data/mine")
        yield made


@pytest.fixture(scope="module")
def receivers(lab: ImageLab) -> Receivers:
    installed = Receivers(lab.operator.machine, lab.hosts).install()
    lab.operator.output(f"qd contacts add phone ntfy://{lab.operator.machine.addr}:8090/images")
    return installed


class Phone:
    """The notifications since the start of a test."""

    def __init__(self, receivers: Receivers) -> None:
        self._receivers = receivers
        self._earlier = len(receivers.on_phone("images"))

    def texts(self) -> list[str]:
        return [
            f"{each['title']}\n{each['message']}"
            for each in self._receivers.on_phone("images")[self._earlier :]
        ]

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in "".join(self.texts()), lambda: f"{text!r} is in {self.texts()}", 120)


@pytest.fixture
def phone(receivers: Receivers) -> Phone:
    return Phone(receivers)


def images(lab: ImageLab, *words: str, status: int = 0) -> str:
    done = lab.operator.qd("images", *words)
    output = done.stdout + done.stderr
    assert done.returncode == status, output
    return output


def version(host: NspawnHost, container: str = "shop-app-1", engine: str = "docker") -> str:
    template = '{{index .Config.Labels "org.opencontainers.image.version"}}'
    return host.ssh(f"{engine} container inspect -f '{template}' {container}").stdout.strip()


def assert_shop_runs(lab: ImageLab, *versions: str) -> None:
    """Asserts each host's version of `app`, and that its anonymous and its named volume have their data."""
    assert tuple(map(version, lab.hosts)) == versions
    for host in lab.hosts:
        names = host.output("docker ps -a -f name=shop --format '{{.Names}}'").split()
        assert sorted(names) == ["shop-app-1", "shop-db-1"]
        host.output("docker exec shop-app-1 ls /data/mine && docker exec shop-db-1 ls /data/mine")


def wait_for_job(lab: ImageLab, window: str | None = None) -> dict[str, Any]:
    def finished() -> list[dict[str, Any]]:
        newest = (lab.operator.ask("jobs") or [])[:1]
        return [job for job in newest if job["window"] == window and job["state"] in ("done", "failed")]

    (job,) = wait_until(finished, lambda: lab.operator.qd("jobs").stdout, 300, 3)
    assert job["state"] == "done", job
    return job


def test_good_image_rolls_through_both_hosts_with_one_digest(lab: ImageLab, phone: Phone) -> None:
    first = lab.hosts[0]
    lab.registry.release("app", 2)
    inventory = "docker ps -aq; docker images -a --digests --format '{{.ID}} {{.Repository}} {{.Tag}}' | sort"
    before = first.output(inventory)
    assert "web-1: updates shop/app" in images(lab, "update", "all", "--dry-run")
    assert first.output(inventory) == before
    assert "no such project" in images(lab, "update", "web-1/shpo", "--yes", status=2)
    assert "no previous image" in images(lab, "rollback", "web-1/shop/app", "--yes", status=1)

    database = first.output("docker ps -qf name=shop-db")
    lab.operator.begin("images", "update", "web-1/shop", "web-2/shop", *FAST)
    wait_until(lambda: version(first) == "2", lambda: lab.operator.qd("jobs").stdout, 120, 1)
    lab.registry.release("app", 3)
    wait_for_job(lab)
    assert_shop_runs(lab, "2", "2")
    assert first.output("docker ps -qf name=shop-db") == database
    assert [lab.images()[f"{name}/shop-app-1"]["state"] for name in NAMES] == ["current", "pending"]
    assert phone.texts() == []


def test_project_of_several_files_is_updated_unless_an_owner_has_only_sudo(lab: ImageLab) -> None:
    host = lab.hosts[1]
    lab.registry.release("blog", 1)
    for name, text in BLOG.items():
        host.write(f"srv/blog/{name}", text)
    host.output(
        "cd /srv/blog && docker compose up -d --wait && useradd -G sudo editor && chown editor cache/base.yaml"
    )
    lab.registry.release("blog", 2)
    assert "add editor to the group docker" in images(lab, "update", "web-2/blog", "--dry-run")

    host.output("usermod -aG docker editor")
    assert "held back" not in images(lab, "update", "web-2/blog", *FAST)
    assert [version(host, name) for name in ("blog", "blog-cache-1")] == ["2", "2"]
    assert host.output("docker exec blog sh -c 'echo $TZ; cat first'").split() == ["Europe/Oslo", "hello"]
    assert ":8071" in host.output("docker port blog")
    lab.registry.release("blog", 3)
    assert "held back" not in images(lab, "update", "web-2/blog", "--dry-run")

    host.output("echo NODE=other >> /srv/blog/.env")
    assert "its files differ" in images(lab, "update", "web-2/blog", "--dry-run")
    host.output("sed -i /NODE/d /srv/blog/.env")


@pytest.mark.parametrize(
    ("mode", "log_line"), [("sick", "app 4 starts"), ("crash", "FATAL: setting LISTEN is gone")]
)
def test_bad_image_stops_at_the_first_host_alerts_once_and_is_rolled_back(
    lab: ImageLab, phone: Phone, mode: Mode, log_line: str
) -> None:
    lab.registry.release("app", 4, mode)
    assert "`qd images rollback web-1/shop/app`" in images(lab, "update", *NAMES, *FAST, status=5)
    assert list(map(version, lab.hosts)) == ["4", "2"]
    listed = lab.images()["web-1/shop-app-1"]
    assert (listed["version"], listed["previous"]) == ("4", "2")
    phone.wait_for(log_line)
    if mode == "crash":
        time.sleep(45)  # until `service failed` would have fired
        lab.hosts[0].output("docker stop shop-app-1; docker image prune -f")
    assert "rolled back: shop/app 4 → 2" in images(lab, "rollback", "web-1/shop/app", *FAST)
    assert_shop_runs(lab, "2", "2")
    phone.wait_for("was recovered by job")
    assert len(phone.texts()) == 2


def test_window_updates_its_images_and_skips_the_rolled_back_digest_on_all_hosts(
    lab: ImageLab, phone: Phone
) -> None:
    lab.registry.release("db", 2)
    start = datetime.now(UTC) + timedelta(seconds=25)
    lab.operator.apply(
        f'[[patch]]\nname = "nightly"\nschedule = "{start.second} {start.minute} {start.hour} * * *"\n'
        'timezone = "UTC"\non = "all"\nimages = ["shop/*"]\npackages = false\nreboot = "always"\nsettle = "2s"\n'
    )
    for host in wait_for_job(lab, "nightly")["hosts"]:
        assert (host["images"], host["drained"], host["rebooted"]) == (["shop/db"], False, False)
        assert "was rolled back" in host["reason"]
    assert_shop_runs(lab, "2", "2")
    phone.wait_for("shop/db 1 → 2")


def test_project_of_a_user_is_updated_as_that_user_unless_its_files_differ(lab: ImageLab) -> None:
    host = lab.hosts[1]
    for name in ("vpn", "player", "worker"):
        lab.registry.release(name, 1)
    host.write("srv/media.yaml", MEDIA)
    host.output(
        "set -e; mkdir media; cd media; cp /srv/media.yaml .; touch one.env; echo TOKEN=first-value > two.env\n"
        f"docker login -u {LOGIN} -p {PASSWORD} {PRIVATE}\n"
        "docker compose -f media.yaml --env-file one.env --env-file two.env --profile extra up -d\n"
        "echo TOKEN=other-value > two.env",
        USER,
    )
    lab.registry.release("vpn", 2)
    lab.registry.release("worker", 2)
    lab.registry.release("player", 2, "moved")
    output = images(lab, "update", "web-2/media", "--dry-run")
    assert "media/vpn: its files differ" in output
    assert "-value" not in output

    host.output("echo TOKEN=first-value > media/two.env", USER)
    assert "media/player: the image's VOLUME changed" in images(lab, "update", "web-2/media", *FAST)
    assert version(host, "media-vpn-1") == "1"
    images(lab, "update", "web-2/media/vpn", "web-2/media/worker", *FAST)
    assert host.output("docker exec media-player-1 wget -qO- 127.0.0.1").strip() == "2"
    assert [version(host, f"media-{name}") for name in ("worker-1", "worker-2", "player-1")] == [
        "2",
        "2",
        "1",
    ]


def test_quadlet_is_updated_and_rolled_back_after_a_crash(lab: ImageLab, phone: Phone) -> None:
    host = lab.hosts[1]
    for name in ("wiki", "notes"):
        lab.registry.release(name, 1)
    host.write("srv/wiki.env", "# comment\nMODE=a b\n")
    start_quadlet(
        host,
        "wiki",
        f"{PUBLIC}/wiki",
        'Volume=wiki:/data\nEnvironment="A=b c"\nEnvironmentFile=/srv/wiki.env',
    )
    start_quadlet(host, "notes", f"{PUBLIC}/notes")
    host.output("podman exec wiki touch /data/mine /wiki.db")
    for name in ("wiki", "notes"):
        lab.registry.release(name, 2)
    assert "the database file /wiki.db" in images(lab, "update", "web-2/wiki", *FAST)
    host.output("podman exec wiki rm /wiki.db")
    assert "anonymous volume at /data" in images(lab, "update", "web-2/wiki", "web-2/notes", *FAST)
    assert [version(host, name, "podman") for name in ("wiki", "notes")] == ["2", "1"]

    lab.registry.release("wiki", 3, "crash")
    images(lab, "update", "web-2/wiki", *FAST, status=5)
    phone.wait_for("FATAL: setting LISTEN is gone")
    images(lab, "rollback", "web-2/wiki", *FAST)
    assert version(host, "wiki", "podman") == "2"
    host.output("podman exec wiki ls /data/mine")
    phone.wait_for("was recovered by job")
    assert len(phone.texts()) == 2

    host.output("sed -i s/A=b/A=x/ /etc/containers/systemd/wiki.container; systemctl daemon-reload")
    assert "its files differ" in images(lab, "update", "web-2/wiki", "--dry-run")


def test_quadlet_between_two_crashes_is_updated_and_rolled_back(lab: ImageLab) -> None:
    host = lab.hosts[1]

    def crash() -> None:
        host.output("podman kill feed")
        state = "systemctl show -P SubState feed"
        wait_until(lambda: "auto-restart" in host.output(state), "the unit waits for its restart", 30, 1)

    lab.registry.release("feed", 1)
    settings = "Volume=feed:/data\n[Service]\nRestart=always\nRestartSec=1h"
    start_quadlet(host, "feed", f"{PUBLIC}/feed", settings)
    lab.registry.release("feed", 2)
    for verb, expected in (("update", "2"), ("rollback", "1")):
        crash()
        images(lab, verb, "web-2/feed", *FAST)
        assert version(host, "feed", "podman") == expected


@pytest.mark.parametrize(("fault", "number"), [("kill", "5"), ("power cut", "6")])
def test_update_finishes_after_a_fault_while_compose_replaces_the_container(
    lab: ImageLab, fault: str, number: str
) -> None:
    host = lab.hosts[0]
    lab.registry.release("app", number)
    # A frozen main process takes ten seconds to stop. Meanwhile its successor has a temporary name.
    host.output("kill -STOP $(docker inspect -f '{{.State.Pid}}' shop-app-1)")
    lab.operator.begin("images", "update", "web-1/shop/app", *FAST)
    # One long ssh command would count as a task, for which the job waits.
    wait_until(lambda: "_shop-app-1" in host.output("docker ps -a"), "the successor exists", 120, 1)
    if fault == "kill":
        host.output("systemctl kill -s KILL quarterdeck")
    else:
        host.unplug()
        host.begin()
        host.wait()
    wait_for_job(lab)
    lab.operator.kill_begun()
    assert_shop_runs(lab, number, "2")
    assert len(host.output("docker images -q localhost/qd-before/shop/app").split()) == 1


def test_container_that_the_spec_manages_is_updated(lab: ImageLab) -> None:
    lab.operator.write(
        "fleet.toml", '[[daemon]]\nname = "store"\ncontainer = "shop-db-1"\non = "node=web-1"\n'
    )
    lab.operator.output("qd apply fleet.toml --yes")
    wait_until(lambda: "running" in lab.operator.qd("daemons").stdout, "the container is adopted", 60, 2)
    lab.registry.release("db", 3)
    images(lab, "update", "web-1/shop/db", *FAST)
    assert version(lab.hosts[0], "shop-db-1") == "3"
    lab.hosts[0].output("docker exec shop-db-1 ls /data/mine")
