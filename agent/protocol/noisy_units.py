"""Names of services whose failure is no reason for an alert. Pure."""

from collections.abc import Iterable
from fnmatch import fnmatchcase

NOISY_UNITS = (
    *(
        "*-wait-online",
        "*-wait-online@*",
        "fwupd-refresh",
        "motd-news",
        "apt-daily*",
        "man-db",
        "user@*",
        "run-*",
    ),
    # These refresh a cache or a notice, and fail whenever a mirror is unreachable.
    *(
        "dnf-makecache",
        "dnf5-makecache",
        "update-notifier-download",
        "update-notifier-motd",
        "apt-news",
        "esm-cache",
    ),
    # These fail on hosts without the hardware. `hardware failing` watches the drives.
    *("openipmi", "ipmievd", "smartmontools", "smartd", "mcelog", "systemd-backlight@*"),
    "zfs-import@*",  # fails if the pool is imported already; a missing pool has its own alert
    "[0-9a-f]" * 64 + "*",  # a health check of Podman, whose container is reported itself
)
"""Name patterns of units that commonly fail on healthy hosts, for `matches_any`."""
NOISY_USER_UNITS = (
    # A desktop names its applications like this. A server's `app-api` or `app-worker@1` must not match.
    *("app-*[@-]autostart", "app-*[@-]" + "[0-9a-f]" * 8 + "*"),
    *("tracker-miner-*", "tracker-extract*", "tracker-writeback*", "tracker-xdg-*"),
    *("dbus", "dbus-*", "xdg-*", "gnome-*", "org.gnome.*", "plasma-*", "gvfs-*"),
    *("pulseaudio*", "pipewire*", "wireplumber", "filter-chain", "snap.*", "podman"),
)
"""Units of a lingering user that belong to a desktop session or run on demand. Many fail without a display."""


def matches_any(name: str, patterns: Iterable[str]) -> bool:
    """Returns True if the name of a unit or container, with or without `.service`, matches any of the glob patterns."""
    stem = name.removesuffix(".service")
    return any(fnmatchcase(name, pattern) or fnmatchcase(stem, pattern) for pattern in patterns)
