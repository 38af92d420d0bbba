"""Reads LXC's configuration files, and decides which containers start at boot, as `lxc-autostart` does."""

import contextlib
import re
import shlex
from collections.abc import Iterator

import msgspec

from agent.host.services.guests.guest_files import ParsedFiles, list_folder

DEFAULT_PATH = "/var/lib/lxc"
BOOT_FILES = ("/etc/default/lxc", "/etc/sysconfig/lxc")
"""Shell variables for the script that runs `lxc-autostart` at boot, on Debian and on Fedora."""
INCLUDE_DEPTH_MAX = 8
NO_GROUP = ""
_SETTING = re.compile(r"""^[ \t]*lxc\.([\w.]+)[ \t]*=[ \t]*["']?([^"'\r\n]*)""", re.MULTILINE)
_GROUP_OPTION = re.compile(r"(?:^| )(?:-[aA]*g|--groups)[ =]?(\S+)")


class LxcConfig(msgspec.Struct, frozen=True):
    autostart: bool
    start_delay_ms: int


class _BootRule(msgspec.Struct, frozen=True):
    """The containers that `lxc-autostart` starts at boot."""

    groups: frozenset[str] | None
    """None for all groups."""
    needs_auto: bool = True
    """True if only containers with `lxc.start.auto = 1` start."""

    def includes(self, groups: list[str], *, has_auto: bool) -> bool:
        is_in_group = self.groups is None or not self.groups.isdisjoint(groups or [NO_GROUP])
        return is_in_group and (has_auto or not self.needs_auto)


class LxcConfigs:
    """Reads LXC's configuration files below `root`. The methods do blocking I/O, and raise OSError if a read fails."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._files = ParsedFiles(_parse_settings)
        self._boot_files = ParsedFiles(_parse_boot_rule)

    def lxc_path(self) -> str:
        """Returns the folder that holds the containers."""
        settings = dict(self._files.get(f"{self._root}/etc/lxc/lxc.conf") or ())
        return self._root + (settings.get("lxcpath", "").rstrip("/") or DEFAULT_PATH)

    def read(self, folders: list[str]) -> dict[str, LxcConfig]:
        """Returns the configuration of each of the `folders` that holds a container."""
        rules = (self._boot_files.get(self._root + path) for path in BOOT_FILES)
        rule = next(filter(None, rules), None) or _parse_boot_rule("")
        configs = {}
        for folder in folders:
            settings = self._files.get(f"{folder}/config")
            if settings is not None:
                configs[folder] = _evaluate(self._with_includes(settings, INCLUDE_DEPTH_MAX), rule)
        self._files.prune()
        return configs

    def _with_includes(self, settings: list[tuple[str, str]], depth: int) -> Iterator[tuple[str, str]]:
        for key, value in settings:
            if key != "include":
                yield key, value
            elif depth and value.startswith("/"):
                path = self._root + value
                try:
                    included = self._files.get(path) or []
                except IsADirectoryError:
                    names = sorted(name for name in list_folder(path) if name.endswith(".conf"))
                    included = [("include", f"{value}/{name}") for name in names]
                yield from self._with_includes(included, depth - 1)


def _parse_settings(text: str) -> list[tuple[str, str]]:
    return [(key, value.strip()) for key, value in _SETTING.findall(text)]


def _parse_boot_rule(text: str) -> _BootRule:
    variables = {"LXC_AUTO": "true", "BOOTGROUPS": "onboot,", "OPTIONS": ""}
    for line in text.splitlines():
        with contextlib.suppress(ValueError):  # a quotation that continues on the next line
            for word in shlex.split(line, comments=True):
                name, is_assignment, value = word.partition("=")
                if is_assignment and name in variables:
                    variables[name] = value
    if variables["LXC_AUTO"] != "true":
        return _BootRule(frozenset())

    options = variables["OPTIONS"].split()
    letters = "".join(option[1:].partition("g")[0] for option in options if re.match(r"-\w", option))
    needs_auto = "A" not in letters and "--ignore-auto" not in options
    if "a" in letters or "--all" in options:
        return _BootRule(None, needs_auto)
    # An empty name in a list, or no list at all, stands for the containers without a group.
    lists = filter(None, [variables["BOOTGROUPS"], *_GROUP_OPTION.findall(variables["OPTIONS"])])
    return _BootRule(frozenset(",".join(lists).split(",")), needs_auto)


def _evaluate(settings: Iterator[tuple[str, str]], rule: _BootRule) -> LxcConfig:
    last_values = {}
    groups: list[str] = []
    for key, value in settings:
        last_values[key] = value
        if key == "group":  # each line adds groups, and an empty one clears the list
            groups = [*groups, *value.replace(",", " ").split()] if value else []
    delay_s = last_values.get("start.delay", "")
    autostart = rule.includes(groups, has_auto=last_values.get("start.auto") == "1")
    return LxcConfig(autostart, int(delay_s[:9]) * 1000 if delay_s.isdecimal() else 0)
