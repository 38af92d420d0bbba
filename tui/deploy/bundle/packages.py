"""Builds the archives for a host: Quarterdeck and its requirements, from the local installation or from wheels.

Each package comes from the first source with a build for the host's platform: the `--wheels` folder, the local
installation, the download cache, or the package index. From the cache and the index, the locally installed version of
the package is chosen.
"""

import hashlib
import importlib.metadata
import importlib.util
import json
import logging
import platform
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from email.parser import HeaderParser
from functools import partial
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import InvalidWheelFilename, canonicalize_name, parse_wheel_filename
from packaging.version import InvalidVersion

from agent.system.home import Home
from agent.system.install.build_id import DISTRIBUTION, PACKAGES
from discovery.errors import LocalError
from discovery.versions import is_too_old_release
from tui.deploy.bundle.archives import write_packages
from tui.deploy.bundle.platform import Platform
from tui.deploy.compile_code import (
    File,
    can_compile_for,
    compile_modules,
    compiler_id,
    is_compiled,
    is_own_compiler,
)
from tui.deploy.installer.host_facts import LIBRARIES, STAMP, Libraries

logger = logging.getLogger(__name__)

HOST_EXTRAS = ("nats",)
"""Optional dependency groups that agents use. `fido2` is omitted, because only operators' keys need it."""
LEFT_OUT = re.compile(
    r".*\.(pyi|pxd|pyx|h|ico)|.*\.dist-info/sboms/.*|(cffi|pycparser)/.*"  # for compilers, scanners and Windows
    r"|apprise/i18n/.*"  # translations
    r"|yaml/_yaml\..*"  # an optional parser in C
    r"|pygments/lexers/(?!(__init__|_mapping|python|special)\.py).*"  # the console colours only its own tracebacks
)
"""Matches library files that agents never read, and that are omitted from the archive."""
STORE = ".packages"
FETCH_TIMEOUT_S = 600.0
ARCHIVES_KEPT = 24


@dataclass(frozen=True)
class Package:
    """A Python distribution that can be included in a host's archive."""

    name: str
    version: str
    requires: tuple[Requirement, ...]
    contents: Callable[[], Iterable[tuple[str, bytes]]]
    """Function that yields the package's files as (path relative to site-packages, content)."""

    def needs(self, machine: Platform, extras: Iterable[str]) -> Iterator[Requirement]:
        """Yields the package's requirements that apply on the platform `machine`, including those of `extras`."""
        environments = [{**machine.markers, "extra": extra} for extra in ("", *extras)]
        for requirement in self.requires:
            if requirement.marker is None or any(map(requirement.marker.evaluate, environments)):
                yield requirement


@dataclass(frozen=True)
class Bundle:
    """The archives of Quarterdeck and of its third-party libraries, built for one platform."""

    number: str
    """Quarterdeck's version."""
    version: str
    """Release number plus content hash, as `X.Y.Z-1a2b3c4d`. Names the version's folder on the host."""
    library_archive: Path
    libraries: str
    """Hash of the third-party libraries, which shows whether a host already has them."""
    own_archive: Path

    def on_python(self, name: str) -> Bundle:
        """Returns the bundle with a version that also depends on the name of an uploaded Python."""
        return replace(self, version=_version(self.number, self.version, name))


def this_machine() -> Platform:
    name, version = platform.libc_ver()
    # `libc_ver` may report nothing on musl. Assume musl 1.2 then.
    major, minor = (int(part) for part in [*re.findall(r"\d+", version), "1", "2"][:2])
    return Platform(sys.version_info[:2], platform.machine(), (name or "musl", major, minor))


def bundle_for(machine: Platform, home: Home, wheels: Path | None) -> Bundle:
    """Builds the archives for a platform, or reuses cached ones. Raises LocalError if a package is unavailable."""
    store = home.state / STORE
    found = collect_packages(machine, store / machine.slug, wheels)
    number = found[DISTRIBUTION].version
    if is_too_old_release(number):
        raise LocalError(f"quarterdeck {number}: too old to be deployed; use the qd of that version")
    own = sorted(found.pop(DISTRIBUTION).contents())
    others = sorted(item for package in found.values() for item in package.contents())
    # Another release, from `--wheels`, may need other bytecode. The host then runs that release's compiler.
    compiles = can_compile_for(machine.python) and is_own_compiler(own)
    compiler = compiler_id() if compiles else b""
    own_digest = _digest(compiler, own)
    libraries = _digest(compiler, others)
    own_archive = store / f"{number}-{own_digest[:16]}.zst"
    library_archive = store / f"libraries-{libraries[:16]}.zst"
    with ThreadPoolExecutor() as pool:
        packing = pool.submit(_pack, own_archive, own, compiles)
        _pack(library_archive, others, compiles, libraries)
        packing.result()
    version = _version(number, machine.slug, own_digest, libraries)
    return Bundle(number, version, library_archive, libraries, own_archive)


def _version(number: str, *contents: str) -> str:
    return f"{number}-{hashlib.sha256(' '.join(contents).encode()).hexdigest()[:8]}"


def _digest(start: bytes, contents: Iterable[File]) -> str:
    digest = hashlib.sha256(start)
    for name, data in contents:
        digest.update(f"{name}\0{len(data)}\0".encode())
        digest.update(data)
    return digest.hexdigest()


def _pack(archive: Path, files: list[File], compiles: bool, libraries: str = "") -> None:
    """Writes an archive unless it exists. The archive of the libraries, whose hash is `libraries`, lists its files."""
    if archive.exists():
        archive.touch()
        return
    if compiles:
        files = files + compile_modules([file for file in files if is_compiled(file[0])], STAMP)
    if libraries:
        listing: Libraries = {"digest": libraries, "files": [name for name, _ in files]}
        files = [*files, (LIBRARIES, json.dumps(listing).encode())]
    write_packages(archive, files, keep=ARCHIVES_KEPT)


def collect_packages(machine: Platform, cache: Path, wheels: Path | None) -> dict[str, Package]:
    """Returns Quarterdeck and all its dependencies for a platform, by name. Downloads missing packages into `cache`."""
    local_platform = this_machine()
    installed = list(_installed(sys.path))
    compatible = [package for package, tags in installed if machine.runs(tags, local_platform)]
    versions = {package.name: package.version for package, _ in installed}
    from_wheels = _wheels(wheels, machine) if wheels is not None else []
    extras = installed_extras(machine, [package for package, _ in installed])
    downloaded: set[str] = set()
    while True:  # Each download can reveal further dependencies.
        cached = [package for package, _ in _installed([str(cache)])]
        current = [each for each in cached if versions.get(each.name, each.version) == each.version]
        found, missing = _resolve(machine, [*from_wheels, *compatible, *current], extras)
        if not missing:
            return found
        wanted = [f"{name}=={versions[name]}" if name in versions else text for name, text in missing.items()]
        if wheels is not None:
            raise LocalError(
                f"{wheels}: no wheel for {machine} of {', '.join(wanted)}; put them there, or omit --wheels"
            )
        still_missing = downloaded.intersection(wanted)
        if still_missing:
            raise LocalError(
                f"packages for {machine}: the download of {', '.join(sorted(still_missing))} doesn't meet Quarterdeck's "
                "requirements; install Quarterdeck on this machine again"
            )
        logger.debug("downloading %d packages for %s", len(wanted), machine.slug)
        downloaded.update(wanted)
        for metadata in cache.glob("*.dist-info"):  # pip would leave those of outdated versions behind
            if canonicalize_name(metadata.name.partition("-")[0]) in missing:
                shutil.rmtree(metadata)
        _fetch(wanted, machine, cache)


def installed_extras(machine: Platform, installed: Sequence[Package]) -> set[str]:
    """Returns the agent's optional dependency groups that are fully installed on the operator's machine."""
    own = next((package for package in installed if package.name == DISTRIBUTION), None)
    names = {package.name for package in installed}
    return {
        extra
        for extra in HOST_EXTRAS
        if own is not None
        and all(canonicalize_name(each.name) in names for each in own.needs(machine, [extra]))
    }


def _resolve(
    machine: Platform, candidates: Sequence[Package], extras: Collection[str]
) -> tuple[dict[str, Package], dict[str, str]]:
    """Resolves Quarterdeck's dependency tree, choosing the first matching candidate for each requirement.

    Returns the chosen packages and the unmet requirements, both by package name.
    """
    found: dict[str, Package] = {}
    missing: dict[str, str] = {}
    waiting = [Requirement(f"{DISTRIBUTION}[{','.join(extras)}]")]
    seen = set[tuple[str, frozenset[str]]]()
    while waiting:
        wanted = waiting.pop()
        name = str(canonicalize_name(wanted.name))
        if name in missing or (name, frozenset(wanted.extras)) in seen:
            continue
        seen.add((name, frozenset(wanted.extras)))
        fits = (
            p for p in candidates if p.name == name and wanted.specifier.contains(p.version, prereleases=True)
        )
        package = found.get(name) or next(fits, None)
        if package is None:
            missing[name] = f"{wanted.name}{wanted.specifier}"
        else:
            found[name] = package
            waiting += package.needs(machine, wanted.extras)
    return found, missing


# --- what is installed


def _installed(places: Sequence[str]) -> Iterator[tuple[Package, list[str]]]:
    """Yields the packages below `places`, each with the tags of its wheel."""
    seen = set()
    for distribution in importlib.metadata.distributions(path=list(places)):
        name = str(canonicalize_name(distribution.metadata["Name"] or ""))
        if not name or name in seen:
            continue
        seen.add(name)
        requires = tuple(Requirement(text) for text in distribution.requires or ())
        contents = partial(_own_files if name == DISTRIBUTION else _files, distribution)
        wheel_lines = (distribution.read_text("WHEEL") or "").splitlines()
        tags = [line.removeprefix("Tag:").strip() for line in wheel_lines if line.startswith("Tag:")]
        yield Package(name, distribution.version, requires, contents), tags


def _files(distribution: importlib.metadata.Distribution) -> Iterator[tuple[str, bytes]]:
    """Yields the files that the package's RECORD lists below site-packages, without compiled ones."""
    for file in distribution.files or ():
        is_sent = not {"..", "__pycache__"} & {*file.parts} and file.suffix != ".pth"
        if is_sent and not LEFT_OUT.fullmatch(file.as_posix()):
            yield file.as_posix(), Path(str(file.locate())).read_bytes()


def _own_files(distribution: importlib.metadata.Distribution) -> Iterator[tuple[str, bytes]]:
    """Yields Quarterdeck's own files by scanning its packages, since an editable install doesn't list them in RECORD."""
    for name, data in _files(distribution):
        if name.partition("/")[0].endswith(".dist-info") and not name.endswith(("RECORD", "direct_url.json")):
            yield name, data
    for package in (*PACKAGES, "quarterdeck", "demo_fleet"):
        spec = importlib.util.find_spec(package)
        if spec is None or spec.origin is None:
            continue
        origin = Path(spec.origin)
        if spec.submodule_search_locations is None:
            yield origin.name, origin.read_bytes()
            continue
        for path in sorted((*origin.parent.rglob("*.py"), *origin.parent.rglob("*.json"))):
            yield f"{package}/{path.relative_to(origin.parent).as_posix()}", path.read_bytes()


# --- wheels


def _wheels(folder: Path, machine: Platform) -> list[Package]:
    """Returns a folder's wheels for the platform, newest first, and platform wheels before universal ones."""
    found = []
    for path in sorted(folder.glob("*.whl")):
        try:
            name, version, _, tags = parse_wheel_filename(path.name)
        except InvalidWheelFilename, InvalidVersion:
            logger.debug("skipping a wheel with an invalid file name")
            continue
        rank = machine.rank(tags)
        if rank is not None:
            found.append((version, -rank, str(name), path))
    return [_wheel(name, str(version), path) for version, _, name, path in sorted(found, reverse=True)]


def _wheel(name: str, version: str, path: Path) -> Package:
    try:
        with zipfile.ZipFile(path) as file:
            metadata = next(
                n for n in file.namelist() if n.count("/") == 1 and n.endswith(".dist-info/METADATA")
            )
            head = HeaderParser().parsestr(file.read(metadata).decode("utf-8", "replace"))
    except (OSError, zipfile.BadZipFile, StopIteration) as error:
        raise LocalError(f"{path}: not a valid wheel; download it again") from error
    requires = tuple(Requirement(text) for text in head.get_all("Requires-Dist", ()))
    return Package(name, version, requires, partial(_unzipped, path))


def _unzipped(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yields the files that a wheel installs into site-packages, as (relative path, content)."""
    with zipfile.ZipFile(path) as file:
        for member in file.namelist():
            name = member
            top, _, rest = name.partition("/")
            if top.endswith(".data"):
                # Only these two parts of a wheel's .data folder belong in site-packages.
                kind, _, rest = rest.partition("/")
                if kind not in ("purelib", "platlib"):
                    continue
                name = rest
            is_file = bool(name) and not name.endswith("/")
            escapes_folder = ".." in name.split("/") or name.startswith("/")
            if is_file and not escapes_folder and not LEFT_OUT.fullmatch(name):
                yield name, file.read(member)


def _fetch(wanted: Sequence[str], machine: Platform, cache: Path) -> None:
    """Downloads the `wanted` wheels for a platform and unpacks them into `cache`. Raises LocalError on failure."""
    command = _download_command(wanted, machine, cache)
    cache.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        done = subprocess.run(
            [*command, *wanted], capture_output=True, errors="backslashreplace", timeout=FETCH_TIMEOUT_S
        )
        if done.returncode == 0:
            return
        error_lines = done.stderr.strip().splitlines() or ["failed"]
        reason = error_lines[-1].strip()
    except (OSError, subprocess.TimeoutExpired) as error:
        reason = str(error).strip()
    advice = "download them elsewhere, and specify their folder with --wheels"
    raise LocalError(f"packages for {machine}: {reason}; {advice}")


def _download_command(wanted: Sequence[str], machine: Platform, cache: Path) -> list[str]:
    """Returns the pip or uv command that installs wheels for `machine` into `cache`, without the package arguments."""
    python = f"{machine.python[0]}.{machine.python[1]}"
    options = ["--no-deps", "--only-binary", ":all:", "--python-version", python, "--target", str(cache)]
    sibling_uv = Path(sys.executable).with_name("uv")
    uv = str(sibling_uv) if sibling_uv.exists() else shutil.which("uv")
    if importlib.util.find_spec("pip") is not None:
        pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
        platforms = [word for name in machine.platforms for word in ("--platform", name)]
        # Offline, the default of 5 retries takes up to 90 s.
        return [*pip, "install", "--quiet", "--upgrade", *options, *platforms, "--retries=2"]
    if uv is not None:
        return [uv, "pip", "install", "--quiet", *options, "--python-platform", _uv_platform(machine)]
    raise LocalError(
        f"packages for {machine}: neither pip nor uv is installed here to download them; specify a "
        f"folder with --wheels that has {', '.join(wanted)}"
    )


def _uv_platform(machine: Platform) -> str:
    """Returns the platform's name for uv's `--python-platform`, which accepts only glibc 2.17, 2.28 and 2.31 to 2.40."""
    name, major, minor = machine.libc
    if name != "glibc":
        return f"{machine.arch}-unknown-linux-musl"
    known = max((n for n in (17, 28, *range(31, 41)) if n <= minor), default=17)
    return f"{machine.arch}-manylinux_{major}_{known}"
