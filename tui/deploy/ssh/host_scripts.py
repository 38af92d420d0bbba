"""Shell scripts for a host that may have no Python: PROBE gathers facts, and `unpack_script` installs a Python.

The scripts need only `sh`, `tar` and coreutils, and print their results as lines of `quarterdeck KEY=VALUE`.
"""

import json
import re
from collections.abc import Mapping
from shlex import quote
from typing import NamedTuple, NotRequired, TypedDict

from agent.system.install.interpreter import BUNDLED_MARKER
from agent.system.install.systemd_unit import HOME
from agent.system.platform import container_paths
from tui.deploy.installer.agent_service import READ_ONLY_DROP_IN
from tui.deploy.installer.host_facts import (
    AGENT_PYTHON,
    OWNER,
    RECORD,
    SYSTEM_CODE,
    USER_CODE,
    PythonRecord,
    Record,
    other_owner,
    valid_record,
)
from tui.deploy.installer.host_order import MARK, NOEXEC

INSTALLER_PYTHON = (3, 11)
"""The oldest Python that can run the installer. It inspects a host before any upload, and removes old agents."""
NEWEST_MINOR = 20
ADMINS = ("sudo", "wheel", "admin")
"""Groups whose members may use sudo on common distributions."""
ARCH_32_BIT = {"x86_64": "i686", "aarch64": "armv7l"}
"""Maps a 64-bit kernel's architecture to the architecture of a 32-bit userland on that kernel."""
SYSTEM_UNITS = "/etc/systemd/system"
DF_LINE = re.compile(r" (?P<size>\d+) +(?P<used>\d+) +(?P<available>-?\d+) +(?:\d+%|-) +(?P<mount>/.*)")
"""Matches the sizes (in KiB) and the mount point in a line of `df -Pk`."""

_SAY = f"""\
say() {{ printf '{MARK}%s=%s\\n' "$1" "$(printf %s "$2" | tr '\\n' ' ')"; }}
"""
_INTACT = f"""\
checksum() (
  cd "$1" && find . -type f ! -name '*.pyc*' ! -path ./{BUNDLED_MARKER} -exec cksum {{}} + | LC_ALL=C sort | cksum
)
intact() {{
  if [ -s "$1/{BUNDLED_MARKER}" ]; then [ "$(checksum "$1")" = "$(cat "$1/{BUNDLED_MARKER}")" ]
  else [ "$("$1/bin/python3" -I -c 'import ctypes, sqlite3, ssl; print(1)')" = 1 ]; fi
}} 2>/dev/null
"""
"""Shell function `intact FOLDER`, which verifies an uploaded Python's checksum. A Python without a stored
checksum is test-run instead."""
_PLATFORM = r"""
word_size() {
  getconf LONG_BIT && return
  case $(dd if=/bin/sh bs=1 skip=4 count=1 | tr '\001\002' 12) in 1) echo 32 ;; 2) echo 64 ;; esac
} 2>/dev/null
libc_version() {
  getconf GNU_LIBC_VERSION && return
  command -v ldd >/dev/null && ldd --version 2>&1 | head -n 2
  while read -r _ mode _ _ _ file; do
    case $mode:$file in
      r-x*/libc.so* | r-x*/libc-2*.so | r-x*/ld-*.so*) "$file" --version </dev/null 2>&1 | head -n 2 ;;
    esac
  done </proc/$$/maps
} 2>/dev/null
"""
"""Shell functions that print the word size and the libc version. Without getconf and ldd, they read the shell's ELF
header and run the C library itself."""
_FILE_SYSTEM = """\
file_system() {
  existing=$2
  while [ ! -e "$existing/" ]; do
    case $existing in */*) existing=${existing%/*} ;; *) return ;; esac
  done
  usage=$(LC_ALL=C df -Pk "$existing/" | tail -n 1)
  active_options=
  while read -r _ mount _ options _; do
    case $usage in *" $mount") active_options=$options ;; esac
  done </proc/self/mounts
  say "df_$1" "$usage"
  say "options_$1" "$active_options"
} 2>/dev/null
"""
"""Shell function `file_system KEY FOLDER`, which prints usage and mount options of the file system that holds, or
would hold, the folder. Of several mounts at one path, the last counts."""
_MINORS = " ".join(f"python3.{minor}" for minor in range(NEWEST_MINOR, INSTALLER_PYTHON[1] - 1, -1))

PROBE = f"""\
{_SAY}{_INTACT}{_PLATFORM}{_FILE_SYSTEM}
for tool in cat cut id tr uname; do
  command -v $tool >/dev/null || {{ echo "$tool is missing there; install coreutils" >&2; exit 1; }}
done
uid=$(id -u)
folder=$(getent passwd "$uid" 2>/dev/null | cut -d: -f6)
[ -n "$folder" ] || folder=$HOME
if [ -z "$XDG_RUNTIME_DIR" ] && [ -d "/run/user/$uid" ]; then export XDG_RUNTIME_DIR="/run/user/$uid"; fi
say id "$(cat /etc/machine-id /proc/sys/kernel/random/boot_id 2>/dev/null)"
say machine_id "$(cat /etc/machine-id 2>/dev/null)"
say hostname "$(uname -n)"
say os "$(. /etc/os-release 2>/dev/null; printf %s "${{PRETTY_NAME:-Linux}}")"
say machine "$(uname -m)"
say bits "$(word_size)"
say libc "$(libc_version)"
say user "$(id -un)"
say folder "$folder"
say uid "$uid"
say groups "$(id -Gn)"
say ssh "$SSH_CONNECTION"
say gzip "$(command -v gzip)"
command -v tar >/dev/null || say lacks_tar yes
file_system system {SYSTEM_CODE}
file_system state {HOME}
file_system units {SYSTEM_UNITS}
[ "$uid" = 0 ] || file_system user "$folder/{USER_CODE}"
grep -q '^ENABLED=yes' /etc/ufw/ufw.conf 2>/dev/null && say firewall ufw
command -v firewall-cmd >/dev/null && systemctl -q is-active firewalld 2>/dev/null && say firewall firewalld
if [ "$uid" != 0 ] && command -v sudo >/dev/null; then
  if output=$(LC_ALL=C sudo -n true 2>&1); then say sudo yes; else
    case $output in
      *" tty "*)
        say tty yes
        if ! command -v script >/dev/null; then say sudo no
        elif SHELL=/bin/sh script -qec 'sudo -n true' /dev/null </dev/null >/dev/null 2>&1; then say sudo yes
        else say sudo asks; fi ;;
      *) say sudo asks ;;
    esac
  fi
fi
if [ -d /run/systemd/system ]; then
  say systemd yes
  systemctl --user show -p Version >/dev/null 2>&1 && say manager yes
fi
if ! command -v smartctl >/dev/null && [ ! -x /usr/sbin/smartctl ] && ! systemd-detect-virt -qc 2>/dev/null; then
  say drives "$(for drive in /sys/block/sd* /sys/block/nvme*; do
    [ "$(cat "$drive/removable")" = 0 ] && echo $(cat "$drive/device/vendor" "$drive/device/model")/
  done 2>/dev/null)"
fi
if command -v podman >/dev/null && [ -d /var/lib/containers/storage ]; then
  [ "$(systemctl is-enabled podman.socket 2>/dev/null)" = disabled ] && say lacks_podman_socket yes
fi
[ -e "/var/lib/systemd/linger/$(id -un)" ] && say linger yes
if [ -d {container_paths.MOUNTS} ]; then
  cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' '\\n' | grep -q '^{container_paths.PYTHON}' && say container yes
fi
say system "$(cat "{SYSTEM_CODE}/{RECORD}" 2>/dev/null)"
[ "$uid" = 0 ] || say own "$(cat "$folder/{USER_CODE}/{RECORD}" 2>/dev/null)"
say owner "$(cat "$folder/{USER_CODE}/{OWNER}" 2>/dev/null)"
installed() {{ if [ -e "$2/{RECORD}" ] || [ -h "$2/current" ]; then say "$1" yes; fi; }}
[ -e {SYSTEM_UNITS}/{READ_ONLY_DROP_IN} ] && say read_only yes
installed installed_system {SYSTEM_CODE}
[ "$uid" = 0 ] || installed installed_user "$folder/{USER_CODE}"
ask='import os, sys, sqlite3, ctypes
path = os.path.realpath(sys.executable)
beside = os.path.dirname(path) == os.path.dirname(sys.executable)
print(*sys.version_info[:3], path if beside else sys.executable)'
try() {{
  for program in "$@"; do
    found=$(command -v "$program" 2>/dev/null) && found=$("$found" -I -c "$ask" 2>/dev/null) || continue
    set -- $found
    if [ "$1" = 3 ] && [ "$2" -ge "$oldest" ]; then say "$key" "$found"; return; fi
  done
  return 1
}}
key=python
oldest={AGENT_PYTHON[1]}; try python3 {_MINORS} || {{ oldest={INSTALLER_PYTHON[1]}; try python3 {_MINORS}; }}
oldest={INSTALLER_PYTHON[1]}
pythons() {{
  names=
  for each in "$2"/python/*; do
    if intact "$each"; then names="$names ${{each##*/}}"; try "$each/bin/python3"; fi
  done
  say "$1" "$names"
}}
key=brought; pythons has_system {SYSTEM_CODE}; pythons has_user "$folder/{USER_CODE}"
say done yes
"""

MAY_SUDO = f"""\
{_SAY}
export LC_ALL=C SHELL=/bin/sh
output=$(sudo -n -v 2>&1)
case $output in *" tty "*) output=$(script -qec 'sudo -n -v' /dev/null </dev/null 2>&1) ;; esac
case $output in
  *"may not run sudo"* | *"not in the sudoers"* | *"afraid I can"*) say done no ;;
  *) say done yes ;;
esac
"""
"""Script that prints `done=no` if the user isn't in sudoers. Running a command can't show that, because sudo first
asks such a user for a password, too."""
NOTHING = f"{_SAY}say done yes\n"
ENABLE_PODMAN_SOCKET = f"{_SAY}systemctl -q enable --now podman.socket && say done yes\n"
INSTALL_SMARTMONTOOLS = f"""\
{_SAY}
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
apt_install() {{ apt-get -qq -o DPkg::Lock::Timeout=60 install --no-install-recommends --no-remove smartmontools; }}
{{
  if command -v apt-get; then apt_install || {{ apt-get -qq update; apt_install; }}
  elif command -v dnf; then dnf -qy --setopt=install_weak_deps=False install smartmontools
  elif command -v zypper; then zypper -qn install --no-recommends smartmontools
  else echo "it has neither apt-get, dnf nor zypper" >&2; false; fi
}} </dev/null >/dev/null && say done yes
"""

_UNPACK = """\
umask 022
fail() { printf '%s\\n' "$1" >&2; exit 1; }
mkdir -p "$code/python" && chmod 755 "$code" "$code/python" || exit 1
new="$code/python/.$name.$$"
trap 'rm -rf "$new"' EXIT
mkdir "$new" && output=$({ $unpack | tar -x -f - -C "$new"; } 2>&1) || {
  free=$(df -Pk "$code" | tail -n 1 | tr -s ' ' | cut -d' ' -f4)
  fail "can't be unpacked, with $((free / 1024)) MB free on the disk: $(printf '%s' "$output" | head -n 1)"
}
[ -e "$new/python/$whole" ] || fail 'the upload is incomplete'
[ -x "$new/python/bin/python3" ] || fail "$code: {NOEXEC}"
"$new/python/bin/python3" -c 'import compression.zstd, ctypes, sqlite3, ssl' || exit 1
command -v restorecon >/dev/null && restorecon -R "$code" 2>/dev/null
checksum "$new/python" >"$new/python/$whole" 2>/dev/null
sync
[ ! -d "$code/python/$name" ] || intact "$code/python/$name" || mv "$code/python/$name" "$new/damaged" || exit 1
[ -d "$code/python/$name" ] || mv "$new/python" "$code/python/$name" || exit 1
say done yes
""".replace("{NOEXEC}", NOEXEC)


class FileSystem(NamedTuple):
    """A mounted file system. The sizes are None if it reports none, as ramfs does."""

    mount: str
    options: list[str]
    free_bytes: int | None
    """Free space, including the blocks that are reserved for root."""
    available_bytes: int | None
    """Free space that users other than root can use."""


class Facts(TypedDict):
    """Facts about a host and the login user. `pythons`, `deployed` and `installed` are keyed by `system` and `user`."""

    id: str
    hostname: str
    os: str
    user: str
    folder: str
    machine: str
    libc: tuple[str, list[int]]
    python: PythonRecord | None
    """The system's Python that can run an agent, or else one that can run the installer."""
    brought: PythonRecord | None
    """A working Python that an earlier deployment uploaded."""
    pythons: dict[str, list[str]]
    deployed: dict[str, Record | None]
    installed: dict[str, bool]
    """For the `system` and the `user` service: True if an agent is installed, even if deployed.json is lost."""
    home_of: str
    """Name of another host whose agent is installed in the user's shared home folder; else empty."""
    address: str
    """The server-side IP address of the ssh connection."""
    ssh_port: int | None
    gzip: bool
    root: bool
    sudo: bool
    sudo_asks: bool
    sudo_needs_tty: bool
    admin: bool
    systemd: bool
    manager: bool
    """True if the login user has a running systemd user manager."""
    linger: bool
    kernel_machine: NotRequired[str]
    """The kernel's architecture, which differs from `machine` if a 64-bit kernel runs a 32-bit system."""
    read_only: NotRequired[bool]
    lacks_tar: NotRequired[bool]
    drives_without_smartctl: NotRequired[list[str]]
    """The vendor and model of each fixed drive, if smartctl isn't installed."""
    lacks_podman_socket: NotRequired[bool]
    """True if root has used Podman, and its API socket is disabled."""
    container: NotRequired[bool]
    """True if an agent runs there from the container image."""
    firewall: NotRequired[str]
    """The active firewall: `ufw`, `firewalld`, or an empty string."""
    file_systems: NotRequired[dict[str, FileSystem | None]]
    """The file systems of the code folders (`system`, `user`), and of a system service's `state` and `units` folders.
    A value is None if `df` failed."""


def unpack_script(code: str, name: str, gzip: bool) -> str:
    """Returns the shell script that atomically unpacks a Python from stdin into its folder below `code`."""
    values = {"code": code, "name": name, "whole": BUNDLED_MARKER, "unpack": "gzip -dc" if gzip else "cat"}
    return _SAY + _INTACT + "".join(f"{key}={quote(value)}\n" for key, value in values.items()) + _UNPACK


def read_facts(values: Mapping[str, str]) -> Facts:
    """Parses the output of the shell script PROBE into facts about the host."""
    root = values["uid"] == "0"
    sudo = values.get("sudo")
    machine = values["machine"]
    connection = values["ssh"].split()
    return {
        "id": values["id"],
        "hostname": values["hostname"],
        "os": values["os"],
        "user": values["user"],
        "folder": values["folder"],
        "machine": ARCH_32_BIT.get(machine, machine) if values["bits"] == "32" else machine,
        "libc": read_libc(values["libc"]),
        "python": _python(values.get("python")),
        "brought": _python(values.get("brought")),
        "pythons": {key: values[f"has_{key}"].split() for key in ("system", "user")},
        "gzip": bool(values["gzip"]),
        "root": root,
        "sudo": sudo == "yes",
        "sudo_asks": sudo == "asks",
        "sudo_needs_tty": "tty" in values,
        "admin": not {*values["groups"].split()}.isdisjoint(ADMINS),
        "deployed": {
            "system": valid_record(_json(values["system"])),
            "user": valid_record(_json(values.get("own", ""))),
        },
        "installed": {key: f"installed_{key}" in values for key in ("system", "user")},
        "home_of": other_owner(
            _json(values["owner"]), {"machine_id": values["machine_id"], "hostname": values["hostname"]}
        ),
        "address": connection[2] if len(connection) == 4 else "",
        "ssh_port": ssh_port(connection),
        "systemd": "systemd" in values,
        "manager": "manager" in values,
        "linger": "linger" in values,
        "kernel_machine": machine,
        "read_only": "read_only" in values,
        "lacks_tar": "lacks_tar" in values,
        "drives_without_smartctl": [each.strip() for each in values.get("drives", "").split("/")[:-1]],
        "lacks_podman_socket": "lacks_podman_socket" in values,
        "container": "container" in values,
        "firewall": values.get("firewall", ""),
        "file_systems": {
            key: read_file_system(values.get(f"df_{key}", ""), values.get(f"options_{key}", ""))
            for key in ("system", "user", "state", "units")
        },
    }


def read_file_system(df_line: str, options: str) -> FileSystem | None:
    """Parses a line of `df -Pk` and the mount options. Returns None for any other text."""
    found = DF_LINE.search(df_line)
    if found is None:
        return None
    size_kib = int(found["size"])
    if size_kib == 0:
        return FileSystem(found["mount"], options.split(","), None, None)
    free_kib = size_kib - int(found["used"])
    available_kib = max(int(found["available"]), 0)
    return FileSystem(found["mount"], options.split(","), free_kib * 1024, available_kib * 1024)


def read_libc(text: str) -> tuple[str, list[int]]:
    """Parses the libc's name and version from output of getconf, ldd or the library. The name is empty if unknown."""
    if "musl" in text:
        found = re.search(r"Version (\d+)\.(\d+)", text)
        return "musl", [int(found[1]), int(found[2])] if found else [1, 2]
    found = re.search(r"(?:glibc|\)|release version) (\d+)\.(\d+)", text)
    if found is None:
        return "", [0, 0]
    return "glibc", [int(found[1]), int(found[2])]


def ssh_port(connection: list[str]) -> int | None:
    """Returns the server port from the fields of $SSH_CONNECTION; None if the port is unknown."""
    known = len(connection) == 4 and connection[2] != "UNKNOWN" and connection[3].isdigit()
    return int(connection[3]) if known else None


def _python(text: str | None) -> PythonRecord | None:
    if not text:
        return None
    major, minor, patch, path = text.strip().split(" ", 3)
    return {"path": path, "version": [int(major), int(minor)], "number": f"{major}.{minor}.{patch}"}


def _json(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError:
        return None
