"""Suggests what the author of a spec meant by an unknown key or table."""

import difflib
from collections.abc import Collection, Mapping

import msgspec

SIMILARITY_MIN = 0.75
_SYNONYMS: Mapping[str, str] = {
    **dict.fromkeys(("args", "run", "exec_start", "program"), "command"),
    **dict.fromkeys(("depends_on", "requires", "needs"), "after"),
    **dict.fromkeys(("nodes", "where", "selector", "placement"), "on"),
    **dict.fromkeys(("environment", "vars"), "env"),
    **dict.fromkeys(("dir", "workdir", "working_directory"), "cwd"),
    **dict.fromkeys(("instances", "scale"), "count"),
    **dict.fromkeys(("service", "systemd", "systemd_unit"), "unit"),
    **dict.fromkeys(("docker", "podman", "image"), "container"),
    **dict.fromkeys(("contact", "contacts", "receiver", "notify"), "to"),
    **dict.fromkeys(("host", "hosts", "node", "tags"), "on"),
    **dict.fromkeys(("priority", "level"), "severity"),
    **dict.fromkeys(("tz", "zone"), "timezone"),
    "cmd": "command",
    "signal": "stop_signal",
    "healthcheck": "health",
    "copies": "replicas",
    **dict.fromkeys(("interval", "interval_s", "period"), "every"),
    **dict.fromkeys(("keyword", "expect"), "contains"),
    **dict.fromkeys(("retries", "maxretries", "max_retries"), "failures"),
    **dict.fromkeys(("maintenance", "downtime"), "pause"),
    "duration": "for",
    **dict.fromkeys(("cron", "schedule"), "heartbeat"),
    **dict.fromkeys(("disabled", "disable", "active", "off"), "enabled"),
    **dict.fromkeys(("requests", "requirements"), "resources"),
    **dict.fromkeys(("cpus", "cores"), "cpu"),
    **dict.fromkeys(("mem", "ram"), "memory"),
    **dict.fromkeys(("max_bytes", "retention_bytes", "max_size"), "keep_bytes"),
    **dict.fromkeys(("max_age", "retention", "ttl", "keep"), "keep_for"),
}
"""Names that other programs use for these keys, for the hint in an error."""


def similar_word(word: str, known: Collection[str]) -> str | None:
    """Returns the known word that `word` misspells, shortens or translates; None if there is no likely one."""
    word = word[:64].lower().replace("-", "_")
    if _SYNONYMS.get(word) in known:
        return _SYNONYMS[word]
    by_lower_case = {each.lower(): each for each in known}
    swapped = [each for each in by_lower_case if sorted(each) == sorted(word)]
    close = swapped or difflib.get_close_matches(word, by_lower_case, n=1, cutoff=SIMILARITY_MIN)
    if close:
        return by_lower_case[close[0]]
    longer = [each for each in by_lower_case if each.startswith(word) or each.endswith(word)]
    if longer and len(word) >= 3:
        return by_lower_case[longer[0]]
    return None


def key_hint(
    key: str, struct: type[msgspec.Struct], prefix: str, tables: Mapping[str, type[msgspec.Struct]]
) -> str:
    """Returns advice on correcting an unknown key in a spec. `prefix` names a nested table, such as `health.`."""
    known = struct.__struct_encode_fields__
    similar = similar_word(key, known)
    if similar:
        return f"did you mean `{prefix}{similar}`?"
    owners = _tables_with(key, tables)
    # Most tables have these two keys, so naming the tables wouldn't help.
    if owners and not prefix and key not in ("name", "on"):
        return f"it belongs in {owners}"
    return f"the keys are {', '.join(known)}"


def table_hint(name: str, tables: Mapping[str, type[msgspec.Struct]], *, is_table: bool) -> str:
    """Returns advice on correcting an unknown table in a spec, or a key that comes before the first table."""
    owners = _tables_with(name, tables)
    if owners and not is_table:
        return f"write this key below {owners}"
    similar = similar_word(name, tables)
    if similar:
        return f"did you mean `[[{similar}]]`?"
    return f"the tables are {', '.join(tables)}"


def _tables_with(key: str, tables: Mapping[str, type[msgspec.Struct]]) -> str:
    names = [name for name, struct in tables.items() if key.lower() in struct.__struct_encode_fields__]
    return " or ".join(f"[[{name}]]" for name in names)
