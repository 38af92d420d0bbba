"""Downloads what the test hosts are made of, once: a Debian system, the agent's Python and its packages, and servers
that receive alerts.

All are kept below /var/tmp/quarterdeck-hosts, or where `QD_TEST_HOSTS` says. Each program takes its sources from this
machine's own settings. `python -m tests.hosts.downloads` fetches all of them.
"""

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tomllib import loads

ROOT = Path(__file__).parents[2]
CACHE = Path(os.environ.get("QD_TEST_HOSTS", "/var/tmp/quarterdeck-hosts"))
SUITE = "bookworm"
PYTHON = (ROOT / ".python-version").read_text().strip()
"""The Python of the operator's machine and of the agents."""
RELEASE_PYTHONS = ("3.11", "3.13")
"""The Pythons that the latest release runs on in the tests: Debian's, and the one that it brings to a host."""
PACKAGES = (
    "systemd,systemd-sysv,libpam-systemd,dbus,openssh-server,iproute2,procps,python3,sudo,nginx-light,nftables,"
    "curl,podman,runc,containernetworking-plugins"
)
"""The last one, because debootstrap does not look for what provides a virtual package."""
DNF_PACKAGES = ("dnf", "rpm", "createrepo-c")
GUEST_PACKAGES = ("lxc", "busybox-static", "libvirt-daemon-system", "libvirt-clients", "qemu-system-x86")
DRILL_PACKAGES = ("docker.io", "docker-compose", "bindfs", "dnsmasq-base")


def made_once(folder: Path, make: Callable[[Path], None]) -> Path:
    """Returns `folder`, which `make` fills unless an earlier call did. Other processes wait meanwhile."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    ready = Path(f"{folder}.ready")
    with Path(f"{folder}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not ready.exists():
            shutil.rmtree(folder, ignore_errors=True)
            make(folder)
            ready.touch()
    return folder


def run(*words: str | Path, cwd: Path | None = None) -> str:
    """Runs a program and returns its output. Fails with the end of that output."""
    done = subprocess.run(words, cwd=cwd, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    assert done.returncode == 0, f"{words[0]} failed: {done.stdout[-1000:]}{done.stderr[-2000:]}"
    return done.stdout


def folder_for(name: str, recipe: str) -> Path:
    return CACHE / f"{name}-{hashlib.sha256(recipe.encode()).hexdigest()[:8]}"


def debian_template(suite: str = SUITE) -> Path:
    """Returns the folder with the Debian system of all hosts. Like a fresh Debian, it has neither pip nor python3-venv."""

    def make(folder: Path) -> None:
        # An interrupted debootstrap would leave /proc mounted in the folder, and each later attempt would fail.
        run("unshare", "--mount", "debootstrap", "--variant=minbase", f"--include={PACKAGES}", suite, folder)

    return made_once(folder_for(suite, PACKAGES), make)


def _packages(name: str, wanted: tuple[str, ...], suite: str = SUITE, foreign_arch: str = "") -> Path:
    """Returns a folder with the .deb files that a host lacks to run these packages.

    With `foreign_arch`, such as `arm64`, the packages and all of their dependencies are for that architecture.
    """
    template = debian_template(suite)

    def make(folder: Path) -> None:
        for each in ("partial", "lists/partial"):
            (folder / each).mkdir(parents=True)
        places = {
            "State::status": template / "var/lib/dpkg/status",
            "State::lists": folder / "lists",
            "Etc::sourcelist": template / "etc/apt/sources.list",
            "Etc::sourceparts": "-",
            "Etc::trustedparts": template / "etc/apt/trusted.gpg.d",
            "Cache": folder / "lists",
            "Cache::archives": folder,
        }
        apt = ("apt-get", "-qy", *(f"-oDir::{name}={place}" for name, place in places.items()))
        if foreign_arch:
            apt += (f"-oAPT::Architecture={foreign_arch}", f"-oAPT::Architectures={foreign_arch}")
            apt += ("-oDir::State::status=/dev/null",)
        run(*apt, "update")
        # Several downloads read the same template at once, and apt would lock its dpkg.
        run(*apt, "-oDebug::NoLocking=1", "install", "--download-only", "--no-install-recommends", *wanted)
        shutil.rmtree(folder / "lists")

    return made_once(folder_for(name, f"{template.name} {wanted}"), make)


def dnf_packages() -> Path:
    """Returns a folder with the .deb files that a host lacks to run dnf and to build a repository for it."""
    return _packages("dnf", DNF_PACKAGES)


def guest_packages() -> Path:
    """Returns a folder with the .deb files that a host lacks to run guests with LXC and libvirt."""
    return _packages("guests", GUEST_PACKAGES)


def acl_packages() -> Path:
    """Returns a folder with the .deb files that a host lacks to run `setfacl`."""
    return _packages("acl", ("acl",))


def venv_packages() -> Path:
    """Returns a folder with the .deb files that a host lacks to make a virtual environment with pip."""
    return _packages("venv", ("python3-venv",))


def drill_programs(suite: str = SUITE) -> Path:
    """Returns a layer for the template with the files of Docker, Compose, a FUSE server and a name server. None of them
    starts by itself."""
    client = () if suite == SUITE else ("docker-cli",)  # a package of its own since Debian 13
    packages = _packages("drill-packages", DRILL_PACKAGES + client, suite)

    def make(folder: Path) -> None:
        folder.mkdir()
        for package in packages.glob("*.deb"):
            run("dpkg-deb", "-x", package, folder)
        for name in ("bin", "sbin", "lib"):  # as folders, they would hide the template's links to /usr
            if (folder / name).exists():
                run("cp", "-aT", folder / name, folder / "usr" / name)
                shutil.rmtree(folder / name)

    return made_once(folder_for("drill-programs", packages.name), make)


def arm_programs() -> Path:
    """Returns a folder with the files of qemu-user, and of Debian's coreutils and a Python for 64-bit ARM."""
    arm = _packages("arm-packages", ("coreutils",), foreign_arch="arm64")
    emulator = _packages("qemu-user", ("qemu-user-static",))

    def make(folder: Path) -> None:
        folder.mkdir()
        for package in (*arm.glob("*.deb"), *emulator.glob("*.deb")):
            run("dpkg-deb", "-x", package, folder)
        python = ("-c", "conda-forge", "--platform=linux-aarch64", "--no-pyc", f"python={PYTHON}")
        run("micromamba", "create", "-qy", "-p", folder / "python", *python)

    return made_once(folder_for("arm-programs", arm.name + emulator.name + PYTHON), make)


def registry_programs() -> Path:
    """Returns a folder with the files of a container registry, and of a static BusyBox to build images from."""
    packages = _packages("registry-packages", ("docker-registry", "busybox-static"))

    def make(folder: Path) -> None:
        folder.mkdir()
        for package in packages.glob("*.deb"):
            run("dpkg-deb", "-x", package, folder)

    return made_once(folder_for("registry-programs", packages.name), make)


def agent_python(version: str = PYTHON) -> Path:
    """Returns a folder with conda-forge's Python: as `python/`, and as `python.tar.gz` in the layout of uv's builds.

    It stands for the build that `qd deploy` downloads: both are made for old C libraries, and lack the same calls.
    """

    def make(folder: Path) -> None:
        run(
            "micromamba",
            "create",
            "-qy",
            "-p",
            folder / "python",
            "-c",
            "conda-forge",
            f"python={version}",
            "pip",
        )
        parts = ("python/bin", "python/lib", "python/include")
        run("tar", "--exclude=*.pyc", "-czf", "python.tar.gz", *parts, cwd=folder)

    return made_once(CACHE / f"python-{version}", make)


def compose_program(versions: str = ">=2.30,<3") -> Path:
    """Returns the newest of conda-forge's Docker Compose among `versions`. Debian 12 has only version 1."""

    def make(folder: Path) -> None:
        run(
            "micromamba",
            "create",
            "-qy",
            "-p",
            folder,
            "-c",
            "conda-forge",
            "--no-deps",
            f"docker-compose{versions}",
        )

    return made_once(folder_for("compose", versions), make) / "bin/docker-compose"


def receiver_programs() -> Path:
    """Returns a folder with conda-forge's `ntfy` and `mailpit`, a mail server that shows what it got."""

    def make(folder: Path) -> None:
        run("micromamba", "create", "-qy", "-p", folder, "-c", "conda-forge", "ntfy", "mailpit")

    return made_once(CACHE / "receivers", make) / "bin"


def dependency_wheels(*platforms: str, pythons: tuple[str, ...] = (PYTHON,)) -> Path:
    """Returns a folder with the wheels of pip and of Quarterdeck's dependencies, in the locked versions. It includes the
    extra `nats`, the build backend and uv, for tests that install them. `platforms` are another machine's wheel tags."""
    pins = "\n".join(
        re.findall(r"^[\w.-]+==[^\\\n]+", (ROOT / "requirements-dev.txt").read_text(), re.MULTILINE)
    )
    pyproject = loads((ROOT / "pyproject.toml").read_text())
    project = pyproject["project"]
    wanted = project["dependencies"] + project["optional-dependencies"]["nats"]
    wanted += [*pyproject["build-system"]["requires"], "uv"]

    def make(folder: Path) -> None:
        folder.mkdir()
        (folder / "pins.txt").write_text(pins)
        pip = (agent_python() / "python/bin/python3", "-m", "pip")
        for version in pythons:
            only = ("--only-binary=:all:", f"--python-version={version}")
            only += tuple(f"--platform={platform}" for platform in platforms)
            run(*pip, "download", *only, "-c", "pins.txt", "pip", *wanted, cwd=folder)

    recipe = " ".join((*pythons, pins, str(wanted), *platforms))
    return made_once(folder_for("wheels", recipe), make)


if __name__ == "__main__":
    with ThreadPoolExecutor() as pool:
        # Those of the journey. Other tests download what they need when they run.
        downloads = (debian_template, agent_python, dependency_wheels, receiver_programs)
        list(pool.map(lambda download: download(), downloads))
