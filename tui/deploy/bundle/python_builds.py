"""Lists and downloads portable Python builds for Linux.

uv installs the same builds (python-build-standalone). `pythons.json` lists them in uv's own format, and `make lock` updates
that list. The download uses uv's settings: mirror, list of builds, folder for downloads.
"""

import gzip
import hashlib
import json
import logging
import os
import ssl
import sys
import time
import tomllib
import urllib.request
import zlib
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from http.client import HTTPException, InvalidURL
from pathlib import Path
from typing import IO, Any
from urllib.error import HTTPError
from urllib.parse import unquote, urlsplit, urlunsplit

from agent.system.network.root_certificates import roots_of_curl, trust
from discovery.errors import LocalError
from tui.deploy.installer.host_facts import AGENT_PYTHON

logger = logging.getLogger(__name__)

LIST = Path(__file__).with_name("pythons.json")
SOURCE = "https://github.com/astral-sh/python-build-standalone/releases/download"
"""The prefix of a build's URL that UV_PYTHON_INSTALL_MIRROR replaces."""
LIBCS = {"gnu": "glibc", "musl": "musl"}
ARCHES = ("x86_64", "aarch64")
SOCKET_TIMEOUT_S = 20.0
"""Time without data after which a download server counts as unreachable."""
CHUNK = 1 << 20
RETRY_PAUSES_S = (1.0, 3.0)
"""Pauses before the second and the third attempt at a download."""


class DownloadError(LocalError):
    """A download attempt failed. `transient` is True if another attempt may succeed."""

    def __init__(self, url: str, reason: str, *, transient: bool = True) -> None:
        super().__init__(f"{shown(url)}: {reason}")
        self.transient = transient and urlsplit(url).scheme in ("http", "https")


@dataclass(frozen=True)
class Build:
    """A downloadable Python build for one architecture and C library."""

    version: tuple[int, int, int]
    arch: str
    libc: str
    url: str
    sha256: str | None
    entry: Mapping[str, object] = field(compare=False)
    """The build's original JSON entry in uv's list of Python downloads."""

    @property
    def number(self) -> str:
        return ".".join(map(str, self.version))

    @property
    def file(self) -> str:
        """Returns the name under which uv keeps the download."""
        name = urlsplit(self.url).path.rpartition("/")[2].replace("%2B", "-")
        return f"{self.sha256[:9] if self.sha256 else 'none'}-{name}"


def uv_setting(name: str) -> str:
    """Returns a uv setting from the environment, or from the user's or the system's uv.toml; empty if it isn't set."""
    given = os.environ.get(f"UV_{name.upper()}")
    if given:
        return given
    for folder in (os.environ.get("XDG_CONFIG_HOME") or "~/.config", "/etc"):
        try:
            text = Path(folder, "uv/uv.toml").expanduser().read_text(encoding="utf-8")
            found = tomllib.loads(text).get(name.replace("_", "-"))
            if found:
                return str(found)
        except (OSError, ValueError, RuntimeError) as error:
            logger.debug("reading uv.toml failed: %s", type(error).__name__)
            continue
    return ""


def list_builds() -> list[Build]:
    """Returns the available Python builds: from uv's `python-downloads-json-url` if set, else from pythons.json."""
    list_url = uv_setting("python_downloads_json_url")
    if not list_url:
        return [*read_builds(LIST.read_bytes())]
    text = _with_retries(lambda: b"".join(_read_chunks(list_url)))
    found = [*read_builds(text)]
    if not found:
        raise LocalError(f"{shown(list_url)}: lists no Python 3.{AGENT_PYTHON[1]} for Linux in uv's format")
    return found


def read_builds(text: bytes) -> Iterator[Build]:
    """Parses uv's JSON list of Python downloads, and yields the builds that agents can use. Skips malformed entries."""
    try:
        entries = json.loads(text)
    except ValueError:
        logger.debug("the list of Python builds isn't valid JSON")
        return
    if not isinstance(entries, dict):
        return
    for entry in entries.values():
        try:
            build = _parse_build(entry)
        except AttributeError, KeyError, TypeError, ValueError:
            continue
        if build is not None:
            yield build


def _parse_build(entry: Mapping[str, Any]) -> Build | None:
    """Converts an entry of uv's download list. Returns None for other versions, variants and unsupported platforms."""
    arch = entry["arch"]
    version = (int(entry["major"]), int(entry["minor"]), int(entry["patch"]))
    if isinstance(arch, str):  # the format of uv before 0.5.24
        arch = {"family": arch}
    if entry.get("variant") or entry.get("prerelease") or arch.get("variant"):
        return None
    if entry["name"] != "cpython" or entry["os"] != "linux" or version[:2] != AGENT_PYTHON:
        return None
    url = str(entry["url"])
    if url.endswith(".zst"):  # a build for developers, in another layout
        return None
    if arch["family"] not in ARCHES or entry["libc"] not in LIBCS:
        return None
    return Build(version, arch["family"], LIBCS[entry["libc"]], url, entry.get("sha256"), entry)


def choose_build(builds: Iterable[Build], arch: str, libc: str) -> Build | None:
    """Returns the newest build for an architecture and C library."""
    fitting = (build for build in builds if (build.arch, build.libc) == (arch, libc))
    return max(fitting, key=lambda build: build.version, default=None)


# --- download


def download(build: Build, folder: Path) -> Path:
    """Downloads a build into `folder`, unless a copy with the right hash exists. Returns the path, or raises LocalError."""
    target = folder / build.file
    if target.exists() and build.sha256 in (None, _sha256(target)):
        return target
    mirror = uv_setting("python_install_mirror").rstrip("/")
    url = mirror + build.url.removeprefix(SOURCE) if mirror and build.url.startswith(SOURCE) else build.url
    new = folder / f".{build.file}.{os.getpid()}"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        try:
            _with_retries(lambda: _download_once(url, new, build.sha256))
            new.replace(target)
        finally:
            new.unlink(missing_ok=True)
    except OSError as error:
        raise LocalError(f"{error.filename or folder}: {error.strerror}") from error
    return target


def _with_retries[T](attempt: Callable[[], T]) -> T:
    """Calls the download function `attempt` and returns its result. Retries after transient errors."""
    attempts = 0
    while True:
        attempts += 1
        try:
            return attempt()
        except DownloadError as error:
            logger.debug("download attempt %d failed, transient=%s", attempts, error.transient)
            if not error.transient or attempts > len(RETRY_PAUSES_S):
                count = f" ({attempts} attempts)" if attempts > 1 else ""
                raise LocalError(
                    f"{error}{count}; check this machine's connection, proxy and mirror, "
                    "or download Python elsewhere and specify the archive with --python"
                ) from None
        time.sleep(RETRY_PAUSES_S[attempts - 1])


def _download_once(url: str, path: Path, sha256: str | None) -> None:
    """Downloads an archive to `path`. Raises DownloadError if it is incomplete or has the wrong hash."""
    with path.open("wb") as file:
        file.writelines(_read_chunks(url))
    found = _sha256(path)
    if found == sha256:
        return
    # Without a Content-Length, only the content shows that the connection ended early.
    if _is_truncated(path):
        raise DownloadError(url, f"the download is incomplete, with {path.stat().st_size} bytes")
    if sha256:
        raise DownloadError(
            url, f"its hash is wrong (sha256 {found[:12]}…, not {sha256[:12]}…), so it was deleted"
        )


def _read_chunks(url: str) -> Iterator[bytes]:
    """Yields the content of a URL. Raises DownloadError if fewer bytes arrive than the server announced."""
    received = 0
    with open_url(url) as response:
        try:
            while chunk := response.read(CHUNK):
                received += len(chunk)
                yield chunk
        except (OSError, HTTPException) as error:
            raise DownloadError(url, f"the download was interrupted ({_reason(error)})") from error
        # http.client counts down the Content-Length, but `read(size)` raises nothing at an early end.
        remaining = getattr(response, "length", None)
    if remaining:
        raise DownloadError(
            url, f"the download is incomplete, with {received} of {received + remaining} bytes"
        )


def _is_truncated(path: Path) -> bool:
    """Returns True for an empty file, and for a gzip stream that lacks its end."""
    try:
        with gzip.open(path) as file:
            file.seek(0, os.SEEK_END)
    except EOFError:
        return True
    except gzip.BadGzipFile, zlib.error:
        return False
    return path.stat().st_size == 0


def _is_transient(error: Exception) -> bool:
    if isinstance(error, HTTPError):
        return error.code >= 500 or error.code in (408, 429)
    cause = getattr(error, "reason", error)
    return not isinstance(cause, ssl.SSLCertVerificationError | InvalidURL | ValueError)


def open_url(url: str) -> IO[bytes]:
    """Opens a URL or a local path for reading. Raises LocalError, whose message omits the URL's credentials."""
    if "://" not in url:
        url = Path(url).expanduser().absolute().as_uri()
    try:
        parts = urlsplit(url)
    except ValueError:
        raise LocalError(f"{url.rpartition('@')[2]!r}: not an address; check uv's settings") from None
    request = urllib.request.Request(urlunsplit(parts._replace(netloc=parts.netloc.rpartition("@")[2])))
    if parts.username is not None:
        login = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        # The credentials must not follow a redirect.
        request.add_unredirected_header("Authorization", f"Basic {b64encode(login.encode()).decode()}")
    proxies = urllib.request.getproxies()
    default_proxy = proxies.get("all")
    if default_proxy:
        proxies = {"http": default_proxy, "https": default_proxy, **proxies}
    context = ssl.create_default_context()
    trust(context, roots_of_curl())
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler(proxies), urllib.request.HTTPSHandler(context=context)
    )
    try:
        found: IO[bytes] = opener.open(request, timeout=SOCKET_TIMEOUT_S)
        return found
    except (OSError, ValueError, HTTPException) as error:
        raise DownloadError(url, _reason(error), transient=_is_transient(error)) from None


def shown(url: str) -> str:
    """Returns a URL without its credentials and query, which may hold secrets."""
    parts = urlsplit(url)
    return urlunsplit(parts._replace(netloc=parts.netloc.rpartition("@")[2], query="", fragment=""))


def _reason(error: Exception) -> str:
    if isinstance(error, HTTPError):
        return f"{error.code} {error.reason}"
    inner = getattr(error, "reason", None) or error
    return str(getattr(inner, "strerror", None) or inner or type(inner).__name__)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def main() -> None:
    """Prints the newest build for each kind of host, in uv's format."""
    builds = list_builds()
    found = {}
    for arch in ARCHES:
        for libc in LIBCS.values():
            build = choose_build(builds, arch, libc)
            if build is not None:
                found[f"cpython-{build.number}-linux-{arch}-{build.entry['libc']}"] = json.dumps(build.entry)
    lines = ",\n".join(f"{json.dumps(key)}: {text}" for key, text in sorted(found.items()))
    sys.stdout.write(f"{{\n{lines}\n}}\n")


if __name__ == "__main__":
    main()
