"""Rewrites the `on` and `when` of a spec from before 0.8.0, so that they select the same hosts in today's grammar.

In `on`, only a comma separated conditions with `=`, so `kind=compute tag.zone=a` was one condition that selected nothing.
In `when`, a comma usually began another value, so `kind=compute,tag.zone=a` selected every compute host.
"""

import json
import re

from agent.text.textfiles import parse_toml

_TOML_STRING = "|".join([r'"""(?:\\.|[^\\])*?"{3,5}', r"'''.*?'{3,5}", r'"(?:\\.|[^"\\])*"', r"'[^']*'"])
_SELECTOR_KEY = r"""(?<![\w.-])(?P<quote>["']?)(?P<key>on|when)(?P=quote)[ \t]*=[ \t]*"""
_TOML_TOKEN = re.compile(rf"{_SELECTOR_KEY}(?P<literal>{_TOML_STRING})|#[^\n]*|{_TOML_STRING}", re.S | re.I)
"""Comments and other strings are matched as well, so that their text is never taken for a key."""
_QUOTED = r'"(?:\\.|[^"\\])*"'
_VALUE = rf'{_QUOTED}|[^\s,"][^\s,]*|'
_FILTER_TOKEN = re.compile(
    rf"(?<!\S)(?:(!?)([A-Za-z_][\w.-]*)(:|\s*=\s*)((?:(?:{_VALUE}),)+(?:{_VALUE}))|\S*?{_QUOTED})"
)
_HOST_CONDITION = re.compile(r"(kind|node|tag\.[^=:]+)[=:].+")


def pin_selectors(text: str) -> str:
    """Returns the text of a spec from before 0.8.0, with its host selectors rewritten to keep their original meaning."""
    return _TOML_TOKEN.sub(_pin_value, text)


def _pin_value(token: re.Match[str]) -> str:
    key, literal = token["key"], token["literal"]
    if key is None:
        return token[0]
    old = parse_toml(f"value = {literal}")["value"]
    new = pin_on(old) if key.lower() == "on" else pin_when(old)
    if new == old:
        return token[0]
    is_plain = new.isprintable() and "'" not in new
    return token[0].removesuffix(literal) + (f"'{new}'" if is_plain else json.dumps(new, ensure_ascii=False))


def pin_on(selector: str) -> str:
    conditions: dict[str, list[str]] = {}
    key = ""
    for part in map(str.strip, selector.split(",")):
        if part and key and "=" not in part:
            conditions[key].append(part)
            continue
        key, _, value = map(str.strip, part.partition("="))
        if not value or key in conditions or not re.fullmatch(r"kind|node|tag\..+", key, re.S):
            return selector  # It was read as a filter, as it is today.
        conditions[key] = [value]

    pinned = ",".join(_pin_condition(key, values) for key, values in conditions.items())
    return selector if pinned == re.sub(r"\s*([,=])\s*", r"\1", selector.strip()) else pinned


def _pin_condition(key: str, values: list[str]) -> str:
    if key.startswith("tag."):
        key = "tag." + _quoted_if(r'[\s:<>"]', key.removeprefix("tag."))
    else:
        # Case mattered, and no kind or name has a capital letter.
        values = [value for value in values if value == value.lower()]
        if not values:
            return f"!{key}=*"
    first, *others = values
    return f"{key}=" + ",".join(
        [_quoted_if(r'\s|^"', first), *(_quoted_if(r'[\s:<>]|^["!]', value) for value in others)]
    )


def pin_when(condition: str) -> str:
    return _FILTER_TOKEN.sub(_pin_list, condition)


def _pin_list(token: re.Match[str]) -> str:
    """Quotes the values in a comma-separated list that the current filter syntax would read as the start of a condition."""
    negation, column, operator, listed = token.groups()
    if column is None:
        return token[0]
    values = re.findall(rf"({_VALUE}),", f"{listed},")
    joined = next(
        (index for index, value in enumerate(values) if index and _HOST_CONDITION.fullmatch(value)), 0
    )
    only_patterns = column in ("kind", "node") and all("*" in value for value in values[:joined])
    if joined and (column.startswith("tag.") or only_patterns):
        # These already meant all of the conditions. A `!` applied to them together, which can't be written any
        # more. Without the term, the rule still covers every host that it covered.
        return "" if negation else token[0]
    first, *others = values
    others = [value if value.startswith('"') else _quoted_if(r"[=:<>]|^!|^$", value) for value in others]
    return f"{negation}{column}{operator}" + ",".join([first, *others])


def _quoted_if(pattern: str, value: str) -> str:
    if not re.search(pattern, value):
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
