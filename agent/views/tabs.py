"""The console's tabs and their shortcut keys. This module has no imports, so the first screen can be drawn early."""

TABS = {
    "fleet": ("1", "Fleet"),
    "map": ("2", "Map"),
    "meshes": ("3", "Meshes"),
    "daemons": ("4", "Services"),
    "chains": ("5", "Chains"),
    "failures": ("6", "Failures"),
    "events": ("7", "Events"),
    "audit": ("8", "Audit"),
    "logs": ("9", "Logs"),
    "alerts": ("0", "Alerts"),
    "disks": ("v", "Disks"),
    "hardware": ("Z", "Hardware"),
    "checks": ("K", "Checks"),
    "patches": ("i", "Patches"),
    "jobs": ("J", "Jobs"),
    "changes": ("H", "Changes"),
}
"""(shortcut key, title) by view name. Other views are opened by typing their name."""

BAR = ("fleet", "map", "alerts", "daemons", "checks", "disks", "patches", "jobs", "events", "meshes")
"""The views in the tab bar, most frequently used first."""
ON_DEMAND = frozenset({"checks", "jobs", "meshes"})
"""Views whose tab is hidden while they are empty. Their keys always work."""
