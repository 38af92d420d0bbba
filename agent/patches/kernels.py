"""Compares kernel releases, and selects the packages of old kernels for removal. Pure."""

import itertools
import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

_DISTRIBUTION_TAG = re.compile(r"(el|fc|deb|amzn|arch|rpi|zen|hardened|rt)(\d+)([a-z]*)|bpo\d*|rpt")
"""Matches the part of a kernel release that names a distribution or patch set, such as `el9` or `rt5`."""
_KERNEL = re.compile(r"(linux-(image|modules)|((pve|proxmox|proxmox-default|raspberrypi)-)?kernel)\b")
_RELEASE_PACKAGE = re.compile(
    r"(?:linux|pve|proxmox)-(?:[a-z]+-[\d.]+-)?(image|kernel|modules|headers)(?:-[a-z]+)?-(\d+\.\d+\.\d+[^:]*)"
)
"""Matches apt packages that belong to one kernel release, such as `linux-modules-extra-6.8.0-40-generic`."""
_RELEASE_SUFFIX = re.compile(r".*-(\d+\.\d+\.\d+[^:]*)")
"""The release at the end of any package's name, as in `zfs-modules-6.1.0-9-amd64`."""
type _Version = tuple[tuple[int, ...], ...]


class _Kernel(NamedTuple):
    """A parsed kernel release such as `5.14.0-362.18.1.el9_3.0.1.x86_64`. The fields are in comparison order."""

    upstream: tuple[int, ...]
    build: tuple[int, ...]
    rebuild: tuple[int, ...]
    """The numbers from the distribution tag onwards: (9, 3, 0, 1) for `el9_3.0.1`."""
    flavour: str


def is_kernel(package: str) -> bool:
    """Returns True for the name of a kernel package or kernel metapackage."""
    return bool(_KERNEL.match(package))


def newer_kernel(running: str, installed: Iterable[str]) -> str | None:
    """Returns the newest installed kernel of the same flavour, such as `-amd64`, if it is newer than the running one."""
    current = _parse_release(running)
    releases = [(_parse_release(name), name) for name in installed]
    candidates = [(release, name) for release, name in releases if release.flavour == current.flavour]
    newest, name = max(candidates, default=(current, running))
    return name if newest > current else None


def old_kernel_packages(
    installed: Collection[str], unneeded: Collection[str], in_use: Iterable[str]
) -> list[str]:
    """Returns the autoremovable (`unneeded`) packages that belong to old kernels.

    A kernel keeps all its packages if it is the newest, its image isn't autoremovable, or its release is `in_use`.
    """
    # In each match, `string` is the package name, and group 1 is its type: image, kernel, modules or headers.
    matches = [match for match in map(_RELEASE_PACKAGE.match, installed) if match]
    images = [match.string for match in matches if match[1] in ("image", "kernel")]
    # The first three fields of a release are its version numbers, without the flavour such as `amd64`.
    protected: set[_Version] = {_parse_release(release)[:3] for release in in_use}
    protected |= {_version_of(name) for name in images if name not in unneeded}
    # Without any image, no version is less than the empty tuple, so nothing is removed.
    newest = max(map(_version_of, images), default=())
    versions = {_version_of(match.string) for match in matches}
    old = {version for version in versions - protected if version < newest}
    # Drivers and tools for one release have all kinds of names, and apt can't remove the image without them.
    return sorted(name for name in installed if name in unneeded and _version_of(name) in old)


def group_by_release(packages: Iterable[str]) -> list[list[str]]:
    """Groups kernel packages by release, oldest first. All flavours of a release form one group, as they share packages."""
    ordered = sorted(packages, key=_version_of)
    return [list(group) for _, group in itertools.groupby(ordered, key=_version_of)]


def _version_of(package: str) -> _Version:
    """Returns the kernel release in a package's name, without the flavour; empty if the name has none."""
    if match := _RELEASE_PACKAGE.match(package):
        return _parse_release(match[2])[:3]
    if match := _RELEASE_SUFFIX.match(package):
        return _parse_release(match[1])[:3]
    return ()


def _parse_release(release: str) -> _Kernel:
    """Splits a kernel release, as printed by `uname -r`, into comparable numbers and a flavour such as `amd64`."""
    upstream, rest = re.fullmatch(r"([0-9.]*)(.*)", release, re.DOTALL).groups()  # type: ignore[union-attr]
    build: list[int] = []
    rebuild: list[int] = []
    flavour: list[str] = []
    numbers = build
    for part in filter(None, re.split(r"[.\-_+~]", rest)):
        distribution = _DISTRIBUTION_TAG.fullmatch(part)
        if distribution:
            # From a tag such as `el9` onwards, numbers count the distribution's rebuilds.
            numbers = rebuild
            _, number, suffix = distribution.groups()
            if number:
                numbers.append(int(number))
            if suffix:
                flavour.append(suffix)
        elif part.isdecimal() and not flavour:  # the 64 of `x86_64` belongs to the flavour
            numbers.append(int(part))
        else:
            flavour.append(part)
    version = tuple(int(part) for part in upstream.split(".") if part)
    return _Kernel(version, tuple(build), tuple(rebuild), "-".join(flavour))
