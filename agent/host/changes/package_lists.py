"""Changes of packages from two lists of what is installed, for apk and rpm: neither has a log on every host. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from agent.host.changes.change import Change
from agent.process.host_time import host_time_ms

RPM_FORMAT = r"%{NAME}\t%{VERSION}-%{RELEASE}\t%{INSTALLTIME}\t%{ARCH}\n"
"""Format for `rpm -qa --queryformat`."""

Packages = dict[str, tuple[str, int]]
"""Version of each package, with the Unix time in seconds at which it was installed; 0 if that is unknown. A key is the
package's name; those of rpm go on with architecture and version, behind tabs."""


def apk_packages(lines: Iterable[str]) -> Packages:
    """Returns the packages in /lib/apk/db/installed."""
    found: Packages = {}
    name = ""
    for line in lines:
        if line.startswith("P:"):
            name = line[2:].strip()
        elif line.startswith("V:") and name:
            found[name] = (line[2:].strip(), 0)
            name = ""
    return found


def rpm_packages(lines: Iterable[str]) -> Packages:
    """Returns the packages in an answer of rpm in RPM_FORMAT."""
    found: Packages = {}
    for line in lines:
        name, version, at, architecture, *_ = (*line.strip().split("\t"), "", "", "")
        if name and version and name != "gpg-pubkey" and at.isdecimal():
            found[f"{name}\t{architecture}\t{version}"] = version, (host_time_ms(at, 1) or 0) // 1000
    return found


def compare_packages(before: Packages, after: Packages, now_ms: int) -> Iterator[Change]:
    """Yields what was installed, upgraded and removed between two lists. A change of all architectures of a package is
    listed once; any other names its architecture: `glibc.i686`."""
    olds, news = _by_name(before), _by_name(after)
    for name in sorted(olds.keys() | news.keys()):
        old, new = olds.get(name, {}), news.get(name, {})
        steps = {
            each: _steps(old.get(each, {}), new.get(each, {})) for each in sorted(old.keys() | new.keys())
        }
        are_alike = len({tuple(step[:2] for step in some) for some in steps.values()}) == 1
        for architecture in list(steps)[: 1 if are_alike else None]:
            subject = name if are_alike else f"{name}.{architecture}"
            for gone, came, at_s in steps[architecture]:
                yield Change(min(at_s * 1000 or now_ms, now_ms), "package", subject, gone, came)


def _by_name(packages: Packages) -> dict[str, dict[str, dict[str, int]]]:
    """Returns the time of each installation by name, architecture and version."""
    found: dict[str, dict[str, dict[str, int]]] = {}
    for key, (version, at_s) in packages.items():
        name, architecture, *_ = (*key.split("\t"), "")
        found.setdefault(name, {}).setdefault(architecture, {})[version] = at_s
    return found


def _steps(old: Mapping[str, int], new: Mapping[str, int]) -> list[tuple[str | None, str | None, int]]:
    """Returns version before, version after and time of each change. Versions that are installed side by side, as those
    of kernels, come and go one by one."""
    gone, came = sorted(old.keys() - new.keys()), sorted(new.keys() - old.keys())
    if gone and came and len(old) == len(new) == 1:
        return [(gone[0], came[0], new[came[0]])]
    return [*((None, version, new[version]) for version in came), *((version, None, 0) for version in gone)]
