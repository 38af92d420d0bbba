"""Describes a host's platform, and decides which wheels are compatible with it. Does no I/O."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property

from packaging.tags import Tag, compatible_tags, cpython_tags, parse_tag

LEGACY = {17: "manylinux2014", 12: "manylinux2010", 5: "manylinux1"}
"""Older names of `manylinux_2_N`."""


@dataclass(frozen=True)
class Platform:
    """A wheel target: CPython version, processor architecture, and C library (`glibc` or `musl`, major, minor)."""

    python: tuple[int, int]
    arch: str
    libc: tuple[str, int, int]

    def __str__(self) -> str:
        return f"Python {self.python[0]}.{self.python[1]} on {self.arch}"

    @property
    def slug(self) -> str:
        """Returns the platform as a folder name, such as `cp315-glibc2.36-x86_64`."""
        return f"cp{self.python[0]}{self.python[1]}-{self.libc[0]}{self.libc[1]}.{self.libc[2]}-{self.arch}"

    @cached_property
    def platforms(self) -> list[str]:
        """Returns the compatible manylinux or musllinux platform tags, the most specific first."""
        name, major, minor = self.libc
        if name != "glibc":
            return [f"musllinux_{major}_{n}_{self.arch}" for n in range(minor, -1, -1)]
        found = []
        for n in range(minor, 4, -1):
            found.append(f"manylinux_{major}_{n}_{self.arch}")
            if n in LEGACY:
                found.append(f"{LEGACY[n]}_{self.arch}")
        return found

    @cached_property
    def tags(self) -> dict[Tag, int]:
        """Maps each compatible wheel tag to its rank. A lower rank is a better match."""
        python = self.python
        own = cpython_tags(python, platforms=self.platforms)
        rest = compatible_tags(python, f"cp{python[0]}{python[1]}", self.platforms)
        return {tag: place for place, tag in enumerate((*own, *rest))}

    def rank(self, tags: Iterable[Tag]) -> int | None:
        """Returns the best (lowest) rank among a wheel's tags; None if the wheel is incompatible with this platform."""
        return min((self.tags[tag] for tag in tags if tag in self.tags), default=None)

    def runs(self, lines: Iterable[str], built_on: Platform) -> bool:
        """Returns True if a package installed on `built_on`, with the wheel tags `lines`, also runs on this platform."""
        tags = {tag for line in lines for tag in parse_tag(line)}
        if self.rank(tags) is not None:
            return True
        # A package compiled from source is tagged `linux_…`. It needs the same ABI, and no older libc.
        is_local_build = any(tag.platform.startswith("linux_") for tag in tags)
        is_same_abi = (
            self.python == built_on.python and self.arch == built_on.arch and self.libc[0] == built_on.libc[0]
        )
        return is_local_build and is_same_abi and self.libc >= built_on.libc

    @cached_property
    def markers(self) -> dict[str, str]:
        """Returns the PEP 508 environment for evaluating requirement markers on this platform."""
        python = f"{self.python[0]}.{self.python[1]}"
        return {
            "python_version": python,
            "python_full_version": f"{python}.0",
            "implementation_name": "cpython",
            "platform_python_implementation": "CPython",
            "platform_machine": self.arch,
            "platform_system": "Linux",
            "sys_platform": "linux",
            "os_name": "posix",
        }
