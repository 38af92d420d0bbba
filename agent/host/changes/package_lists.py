"""Changes of packages from two lists of what is installed, for apk and rpm: neither has a log on every host. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from agent.host.changes.change import Change
from agent.process.host_time import host_time_ms

RPM_FORMAT = r"%{NAME}\t%{VERSION}-%{RELEASE}\t%{INSTALLTIME}\n"
"""Format for `rpm -qa --queryformat`."""

Packages = dict[str, tuple[str, int]]
"""Version of each package, with the Unix time in seconds at which it was installed; 0 if that is unknown."""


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
    """Returns the packages in an answer of rpm in RPM_FORMAT. Of several versions of one, such as kernels, the newest
    counts."""
    found: Packages = {}
    for line in lines:
        name, _, rest = line.strip().partition("\t")
        version, _, at = rest.partition("\t")
        if name and version and name != "gpg-pubkey" and at.isdecimal():
            at_s = (host_time_ms(at, 1) or 0) // 1000
            found[name] = max(found.get(name, ("", -1)), (version, at_s), key=lambda each: each[1])
    return found


def compare_packages(before: Mapping[str, tuple[str, int]], after: Packages, now_ms: int) -> Iterator[Change]:
    """Yields what was installed, upgraded and removed between two lists."""
    for name in sorted(before.keys() | after.keys()):
        old, new = before.get(name), after.get(name)
        if old is None or new is None or old[0] != new[0]:
            at_ms = new[1] * 1000 if new is not None and new[1] else now_ms
            yield Change(min(at_ms, now_ms), "package", name, old and old[0], new and new[0])
