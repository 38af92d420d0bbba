"""Matches names against patterns in which `*` stands for any text. Pure."""


def matches_pattern(pattern: str, name: str) -> bool:
    """Returns True if the pattern matches the whole name. Never backtracks, so no pattern is slow."""
    first, *others = pattern.split("*")
    if not others:
        return pattern == name
    last = others.pop()
    if not name.startswith(first) or not name.endswith(last) or len(name) < len(first) + len(last):
        return False
    position = len(first)
    end = len(name) - len(last)
    for part in others:
        found = name.find(part, position, end)
        if found < 0:
            return False
        position = found + len(part)
    return True
