"""Builds of Python that run on any Linux host: which there are, and their download.

uv installs the same builds (python-build-standalone). `pythons.json` lists them in uv's own format, and `make lock` updates
that list. The download uses uv's settings: mirror, list of builds, folder for downloads.
"""

from __future__ import annotations

import hashlib
import json
import os
import ssl
import sys
import tomllib
import urllib.request
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from http.client import HTTPException
from pathlib import Path
from typing import IO
from urllib.error import HTTPError
from urllib.parse import unquote, urlsplit, urlunsplit

from agent.process.system.root_certificates import roots_of_curl, trust
from discovery.errors import LocalError
from tui.deploy.host_facts import LEAST

LIST = Path(__file__).with_name("pythons.json")
SOURCE = "https://github.com/astral-sh/python-build-standalone/releases/download"
"""The part of a build's address that UV_PYTHON_INSTALL_MIRROR replaces."""
AGENT_PYTHON = (3, 13)
"""The Python that agents get, and that the tests on hosts use. An agent takes 9 MB more on 3.14."""
LIBCS = {"gnu": "glibc", "musl": "musl"}
ARCHES = ("x86_64", "aarch64")
SILENCE_S = 20.0
"""Time without an answer after which a server counts as unreachable."""
CHUNK = 1 << 20


@dataclass(frozen=True)
class Build:
    """One archive with Python for one kind of host."""

    version: tuple[int, int, int]
    arch: str
    libc: str
    url: str
    sha256: str | None
    entry: Mapping[str, object] = field(compare=False)
    """Its entry in uv's format."""

    @property
    def number(self) -> str:
        return ".".join(map(str, self.version))

    @property
    def file(self) -> str:
        """Returns the name under which uv keeps the download."""
        name = urlsplit(self.url).path.rpartition("/")[2].replace("%2B", "-")
        return f"{self.sha256[:9] if self.sha256 else 'none'}-{name}"


def uv_setting(name: str) -> str:
    """Returns a setting of uv from its variable, or from the user's or the system's uv.toml; empty if it isn't set."""
    if given := os.environ.get(f"UV_{name.upper()}"):
        return given
    for folder in (os.environ.get("XDG_CONFIG_HOME") or "~/.config", "/etc"):
        try:
            text = Path(folder, "uv/uv.toml").expanduser().read_text(encoding="utf-8")
            if found := tomllib.loads(text).get(name.replace("_", "-")):
                return str(found)
        except (OSError, ValueError, RuntimeError):
            continue
    return ""


def list_builds() -> list[Build]:
    """Returns the builds for Linux: those of this version of Quarterdeck, or of the list that uv's setting names."""
    other = uv_setting("python_downloads_json_url")
    if not other:
        return [*read_builds(LIST.read_bytes())]
    with open_url(other) as file:
        found = [*read_builds(file.read())]
    if not found:
        raise LocalError(f"{shown(other)}: lists no Python for Linux in uv's format")
    return found


def read_builds(text: bytes) -> Iterator[Build]:
    """Yields the builds for Linux in a list of uv's format, without previews and special variants."""
    try:
        entries = json.loads(text)
    except ValueError:
        return
    for entry in entries.values() if isinstance(entries, dict) else ():
        try:
            arch, version = entry["arch"], (int(entry["major"]), int(entry["minor"]), int(entry["patch"]))
            if isinstance(arch, str):  # as uv wrote it before 0.5.24
                arch = {"family": arch}
            plain = not (entry.get("variant") or entry.get("prerelease") or arch.get("variant"))
            if entry["name"] != "cpython" or entry["os"] != "linux" or not plain or version < LEAST:
                continue
            if str(entry["url"]).endswith(".zst"):  # a build for developers, in another layout
                continue
            if arch["family"] in ARCHES and entry["libc"] in LIBCS:
                libc, url = LIBCS[entry["libc"]], str(entry["url"])
                yield Build(version, arch["family"], libc, url, entry.get("sha256"), entry)
        except (AttributeError, KeyError, TypeError, ValueError):
            continue


def choose_build(builds: Iterable[Build], arch: str, libc: str, minor: int) -> Build | None:
    """Returns the newest build for such hosts, preferably of Python 3.`minor`."""
    fitting = (build for build in builds if (build.arch, build.libc) == (arch, libc))
    return max(fitting, key=lambda build: (build.version[1] == minor, build.version), default=None)


# --- download


def download(build: Build, folder: Path) -> Path:
    """Returns the build's archive in the folder, downloaded unless it is there, with the right hash. LocalError says why
    that failed."""
    target = folder / build.file
    if target.exists() and build.sha256 in (None, _sha256(target)):
        return target
    mirror = uv_setting("python_install_mirror").rstrip("/")
    url = mirror + build.url.removeprefix(SOURCE) if mirror and build.url.startswith(SOURCE) else build.url
    new = folder / f".{build.file}.{os.getpid()}"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with open_url(url) as source, new.open("wb") as file:
            try:
                while chunk := source.read(CHUNK):
                    file.write(chunk)
            except (OSError, HTTPException) as why:
                raise LocalError(f"{shown(url)}: the download broke off ({_reason(why)})") from why
        if build.sha256 and (found := _sha256(new)) != build.sha256:
            raise LocalError(
                f"{shown(url)}: its hash is wrong (sha256 {found[:12]}…, not {build.sha256[:12]}…), so it was deleted"
            )
        new.replace(target)
    except OSError as why:
        raise LocalError(f"{why.filename or folder}: {why.strerror}") from why
    finally:
        new.unlink(missing_ok=True)
    return target


def open_url(url: str) -> IO[bytes]:
    """Opens an address or a path. LocalError names it without its login."""
    if "://" not in url:
        url = Path(url).expanduser().absolute().as_uri()
    try:
        parts = urlsplit(url)
    except ValueError:
        raise LocalError(f"{url.rpartition('@')[2]!r}: not an address; check uv's settings") from None
    request = urllib.request.Request(urlunsplit(parts._replace(netloc=parts.netloc.rpartition("@")[2])))
    if parts.username is not None:
        login = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        # not sent on to where the server may redirect
        request.add_unredirected_header("Authorization", f"Basic {b64encode(login.encode()).decode()}")
    proxies = urllib.request.getproxies()
    if every := proxies.get("all"):
        proxies = {"http": every, "https": every, **proxies}
    trust(context := ssl.create_default_context(), roots_of_curl())
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler(proxies), urllib.request.HTTPSHandler(context=context)
    )
    try:
        found: IO[bytes] = opener.open(request, timeout=SILENCE_S)
        return found
    except (OSError, ValueError, HTTPException) as why:
        raise LocalError(f"{shown(url)}: {_reason(why)}") from None


def shown(url: str) -> str:
    """Returns an address without its login and its query, which may hold a secret."""
    parts = urlsplit(url)
    return urlunsplit(parts._replace(netloc=parts.netloc.rpartition("@")[2], query="", fragment=""))


def _reason(why: Exception) -> str:
    if isinstance(why, HTTPError):
        return f"{why.code} {why.reason}"
    inner = getattr(why, "reason", None) or why
    return str(getattr(inner, "strerror", None) or inner or type(inner).__name__)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def main() -> None:
    """Prints the newest build of each Python for each kind of host, in uv's format."""
    builds, found = list_builds(), {}
    for arch in ARCHES:
        for libc in LIBCS.values():
            for minor in sorted({build.version[1] for build in builds}):
                build = choose_build(builds, arch, libc, minor)
                if build is not None and build.version[1] == minor:
                    name = f"cpython-{build.number}-linux-{arch}-{build.entry['libc']}"
                    found[name] = json.dumps(build.entry)
    lines = ",\n".join(f"{json.dumps(key)}: {text}" for key, text in sorted(found.items()))
    sys.stdout.write(f"{{\n{lines}\n}}\n")


if __name__ == "__main__":
    main()
