"""Detects package changes by comparing lists of installed packages, for apk and rpm, which may have no log. Pure."""

from collections.abc import Iterable, Iterator, Mapping

from agent.host.changes.change import Change
from agent.system.clocks.host_time import host_time_ms

RPM_FORMAT = r"%{NAME}\t%{VERSION}-%{RELEASE}\t%{INSTALLTIME}\t%{ARCH}\n"
"""Format for `rpm -qa --queryformat`."""

type Packages = dict[str, tuple[str, int]]
"""Maps each package to (version, Unix installation time in seconds or 0 if unknown).

For apk the key is the package's name. For rpm it is name, architecture and version, separated by tabs.
"""


def apk_packages(lines: Iterable[str]) -> Packages:
    """Returns the packages in /lib/apk/db/installed."""
    packages: Packages = {}
    name = ""
    for line in lines:
        if line.startswith("P:"):
            name = line[2:].strip()
        elif line.startswith("V:") and name:
            packages[name] = (line[2:].strip(), 0)
            name = ""
    return packages


def rpm_packages(lines: Iterable[str]) -> Packages:
    """Parses the output of `rpm -qa` in RPM_FORMAT."""
    packages: Packages = {}
    for line in lines:
        name, version, installed_at, architecture, *_ = (*line.strip().split("\t"), "", "", "")
        if name and version and name != "gpg-pubkey" and installed_at.isdecimal():
            packages[f"{name}\t{architecture}\t{version}"] = (
                version,
                (host_time_ms(installed_at, 1) or 0) // 1000,
            )
    return packages


def compare_packages(before: Packages, after: Packages, now_ms: int) -> Iterator[Change]:
    """Yields the installations, upgrades and removals between two package lists.

    A change that is the same for all architectures is listed once. Otherwise the name has a suffix, as in `glibc.i686`.
    """
    old_by_name = _by_name(before)
    new_by_name = _by_name(after)
    for name in sorted(old_by_name.keys() | new_by_name.keys()):
        old = old_by_name.get(name, {})
        new = new_by_name.get(name, {})
        changes_by_architecture = {}
        distinct_changes = set()
        for architecture in sorted(old.keys() | new.keys()):
            changes = _version_changes(old.get(architecture, {}), new.get(architecture, {}))
            changes_by_architecture[architecture] = changes
            distinct_changes.add(tuple((old_version, new_version) for old_version, new_version, _ in changes))

        are_alike = len(distinct_changes) == 1
        for architecture, changes in changes_by_architecture.items():
            subject = name if are_alike else f"{name}.{architecture}"
            for old_version, new_version, at_s in changes:
                yield Change(min(at_s * 1000 or now_ms, now_ms), "package", subject, old_version, new_version)
            if are_alike:
                break


def _by_name(packages: Packages) -> dict[str, dict[str, dict[str, int]]]:
    """Returns the time of each installation by name, architecture and version."""
    times: dict[str, dict[str, dict[str, int]]] = {}
    for key, (version, at_s) in packages.items():
        name, architecture, *_ = (*key.split("\t"), "")
        times.setdefault(name, {}).setdefault(architecture, {})[version] = at_s
    return times


def _version_changes(
    old: Mapping[str, int], new: Mapping[str, int]
) -> list[tuple[str | None, str | None, int]]:
    """Returns (old version, new version, time) for each change to one package's installed versions.

    Versions that are installed side by side, such as kernels, are reported as separate installations and removals.
    """
    removed = sorted(old.keys() - new.keys())
    added = sorted(new.keys() - old.keys())
    if removed and added and len(old) == len(new) == 1:
        return [(removed[0], added[0], new[added[0]])]
    return [
        *((None, version, new[version]) for version in added),
        *((version, None, 0) for version in removed),
    ]
