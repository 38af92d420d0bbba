"""A test host that builds the real Containerfile with Docker or Podman, and starts the image as the manual says."""

import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

from tests.hosts import downloads
from tests.hosts.downloads import ROOT, run
from tests.hosts.engines import DOCKER_SETTINGS, FILES, PODMAN_STORAGE
from tests.hosts.nspawn_hosts import HostNetwork, NspawnHost
from tests.manual import example, page_with
from tests.stored.releases import code_of

GUIDE = page_with("docker save localhost/quarterdeck")
STORAGE = {"docker": "var/lib/docker", "podman": "var/lib/containers"}
BASE = """\
set -e; cd /srv/base; mkdir -p etc tmp
printf '[global]\\nno-index = true\\nfind-links = /wheels\\n' >etc/pip.conf
cp -L --parents /bin/sh /lib64/ld-linux* /lib/*/libc.so.6 /lib/*/lib{m,dl,rt,util,pthread,resolv,gcc_s}.so.? .
tar c . | ENGINE import --change 'ENV PATH=/usr/local/bin:/bin' - localhost/base
"""
"""Completes and imports a stand-in for python:3.15-slim, whose pip needs no network."""
SETTINGS = {"QD_CPU_BUDGET": "100", "QD_IGNORE_HARDWARE": "*", "QD_DISK_FULL": "99", "QD_NO_MDNS": "1"}
"""All hosts see the load and the disk of the machine that runs the tests."""


class ImageHost:
    """A host with an engine. Root's home folder has compose.yaml."""

    def __init__(self, host: NspawnHost, engine: str) -> None:
        self.host = host
        self.engine = engine
        self.name = host.name

    def build(self, release: str | None = None) -> None:
        """Runs the commands of `make image` on the host, which has no make. Builds this checkout, or a released version."""
        checkout = self.host.root / "srv/checkout"
        shutil.rmtree(checkout, ignore_errors=True)
        checkout.mkdir()
        if release is None:
            sources = run("git", "ls-files", "--cached", "--others", "--exclude-standard", cwd=ROOT)
            run("cp", "--parents", *sources.splitlines(), checkout, cwd=ROOT)
        else:
            code_of(release, checkout, ".")
            shutil.copy(ROOT / "requirements.txt", checkout)  # the base has only these wheels
        variables = (f"ENGINE={self.engine}", "BASE=localhost/base", "BUILD_FLAGS=--network=host")
        commands = run("make", "--dry-run", "--no-print-directory", "image", *variables, cwd=ROOT)
        self.host.output(f"cd /srv/checkout\n{commands}")

    def start(self, invitation: str = "", *, root: str = "/") -> None:
        """Creates or recreates the container. `root` is the folder that stands for the host's root."""
        if self.engine == "docker":
            self.write_compose_file(root)
            command = example("QD_INVITATION=TOKEN docker", GUIDE).strip() + " --force-recreate"
        else:
            settings = " ".join(f"-e '{name}={value}'" for name, value in SETTINGS.items())
            command = "podman rm -fi quarterdeck\n" + example("systemctl enable", GUIDE)
            command = command.replace("run -d", f"run -d {settings}")
            command = _with_root(command, root)
        self.host.output(command.replace("TOKEN", invitation))

    def write_compose_file(self, root: str = "/") -> None:
        self.host.write("root/compose.yaml", _with_root((ROOT / "examples/compose.yaml").read_text(), root))
        self.host.write(
            "root/compose.override.yaml", json.dumps({"services": {"agent": {"environment": SETTINGS}}})
        )

    def remove(self) -> None:
        """Removes the container and its volume."""
        self.output("stop quarterdeck")
        self.output("rm quarterdeck")
        self.output("volume rm quarterdeck_data")

    def output(self, arguments: str) -> str:
        return self.host.output(f"{self.engine} {arguments}").strip()

    def log(self) -> str:
        return self.host.ssh(f"{self.engine} logs quarterdeck 2>&1").stdout

    def pid(self) -> int:
        return int(self.output("inspect -f '{{.State.Pid}}' quarterdeck"))


def _with_root(text: str, root: str) -> str:
    return text.replace(" /:/host", f" {root}:/host").replace(" /run:/host", f" {Path(root, 'run')}:/host")


def _provide_files(host: NspawnHost) -> None:
    files = FILES | {
        "etc/hosts": "127.0.0.1 localhost\n",
        "etc/docker/daemon.json": json.dumps(DOCKER_SETTINGS | {"storage-driver": "overlay2"}),
        "etc/containers/storage.conf": PODMAN_STORAGE.replace("vfs", "overlay"),
    }
    for name, text in files.items():
        host.write(name, text)
    run("install", "-Dt", host.root / "usr/local/lib/docker/cli-plugins", downloads.compose_program())
    base = host.root / "srv/base"
    shutil.copytree(downloads.dependency_wheels(), base / "wheels")
    (base / "usr/local").mkdir(parents=True)
    run(
        "tar",
        "-xf",
        downloads.agent_python() / "python.tar.gz",
        "--strip-components=1",
        "-C",
        base / "usr/local",
    )


@contextlib.contextmanager
def image_host(network: HostNetwork, engine: str) -> Iterator[ImageHost]:
    """Boots the host `nas-ENGINE`, whose engine has the base image."""
    layers = [downloads.drill_programs()] if engine == "docker" else []
    host = network.add(f"nas-{engine}", *layers)
    _provide_files(host)
    # The overlay driver doesn't work on the host's overlay, and vfs would copy the image for each step and container.
    storage = host.folder / "storage"
    storage.mkdir()
    mount_point = host.root / STORAGE[engine]
    run("mount", "--mkdir", "--bind", storage, mount_point)
    try:
        host.begin()
        host.wait()
        if engine == "docker":
            host.output("groupadd -r docker && systemctl enable --now docker")
        host.output(BASE.replace("ENGINE", engine))
        yield ImageHost(host, engine)
    finally:
        host.unplug()
        run("umount", mount_point)
        shutil.rmtree(storage)
