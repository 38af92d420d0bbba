"""Debian 13 hosts with Docker, Compose and Podman. Each runs the Compose project /srv/shop from a shared registry."""

import contextlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from tests.hosts.downloads import debian_template, drill_programs, run
from tests.hosts.engines import DOCKER_SETTINGS, FILES
from tests.hosts.image_registry import PRIVATE, PUBLIC, Registry, running_registry
from tests.hosts.nspawn_hosts import USER, NspawnHost
from tests.hosts.operator_machine import Operator

SUITE = "trixie"
DOCKER = {**DOCKER_SETTINGS, "insecure-registries": [PUBLIC, PRIVATE]}
SHOP = f"""\
services:
  db:
    image: {PUBLIC}/db
    restart: unless-stopped
    volumes: [data:/data]
  app:
    image: {PUBLIC}/app
    restart: unless-stopped
    depends_on: [db]
    env_file: [app.env]
    ports: ["8080:80"]
    healthcheck: {{test: [CMD, wget, -qO-, "http://127.0.0.1/"], interval: 5s, retries: 2}}
volumes: {{data: {{}}}}
"""
"""Port 8080 serves the version of `app`."""
QUADLET = """\
[Container]
ContainerName={name}
Image={image}
Network=none
{extra}
[Install]
WantedBy=multi-user.target
"""


@dataclass
class ImageLab:
    operator: Operator
    hosts: list[NspawnHost]
    registry: Registry

    def images(self, *words: str) -> dict[str, dict[str, Any]]:
        """Returns the rows of `qd images`, by `HOST/CONTAINER`."""
        return {f"{row['node']}/{row['name']}": row for row in self.operator.ask("images", *words)}


@contextlib.contextmanager
def image_lab(operator: Operator, names: tuple[str, ...]) -> Iterator[ImageLab]:
    """Boots the hosts with version 1 of `app` and `db`. The caller deploys the agents."""
    with running_registry(operator.network) as registry:
        registry.release("app", 1)
        registry.release("db", 1)
        hosts = operator.network.up(*names, templates=dict.fromkeys(names, debian_template(SUITE)))
        with ThreadPoolExecutor() as pool:
            list(pool.map(_set_up, hosts))
        yield ImageLab(operator, hosts, registry)


def start_quadlet(host: NspawnHost, name: str, image: str, extra: str = "") -> None:
    """Starts a Podman container as the unit `NAME.service`. `extra` has further lines of `[Container]`."""
    host.write(
        f"etc/containers/systemd/{name}.container", QUADLET.format(name=name, image=image, extra=extra)
    )
    host.output(f"systemctl daemon-reload; systemctl start {name} || ! journalctl -n 20 -u {name}")


def _set_up(host: NspawnHost) -> None:
    run("cp", "-aT", drill_programs(SUITE), host.root)
    insecure = [f'[[registry]]\nlocation = "{address}"\ninsecure = true\n' for address in (PUBLIC, PRIVATE)]
    files = {
        **FILES,
        "etc/docker/daemon.json": json.dumps(DOCKER),
        "etc/containers/registries.conf.d/lab.conf": "".join(insecure),
        "srv/shop/compose.yaml": SHOP,
        "srv/shop/app.env": "GREETING=hello\n",
    }
    for name, text in files.items():
        host.write(name, text)
    host.output(
        f"set -e; groupadd -r docker; usermod -aG docker {USER}; systemctl daemon-reload\n"
        "systemctl enable --now docker.socket docker.service podman.socket\n"
        "cd /srv/shop; docker compose up -d --wait --quiet-pull"
    )
