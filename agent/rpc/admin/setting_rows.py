"""Builds a node's rows of `qd config`."""

import re
import shlex
from collections.abc import Mapping
from typing import Any

from agent.context.host_settings import HostSettings
from agent.protocol.lists.config import ListedSetting
from agent.protocol.settings import option_parsers
from agent.protocol.settings.options import AGENT_OPTIONS, Option
from agent.text import HIDDEN
from agent.text.masking import Source, mask, mask_message
from agent.text.quantities import duration_ms, duration_text
from discovery.member import addr_text
from discovery.text import os_text

_NATS_LOGIN = re.compile(r"(?<=://).*@", re.DOTALL)


def setting_rows(settings: HostSettings, actual: Mapping[str, object]) -> list[ListedSetting]:
    """Returns a row for each documented setting. `actual` has the values that are decided at run time, such as the port."""
    current = settings.current
    rows = []
    for option in AGENT_OPTIONS:
        if option.hidden:
            continue
        key = option.name
        value = getattr(current, key)
        source = current.sources.get(key, "default")
        is_merged = source != "spec" and value != getattr(settings.own, key)
        shown = _shown_value(option, actual.get(key, value))
        rows.append(ListedSetting(key=key, value=shown, source=source, merged=is_merged))
    return rows


def _shown_value(option: Option, value: Any) -> object:
    if isinstance(value, Mapping):
        return dict(value)
    if option.many:
        return [_shown_item(option, item) for item in value]
    return _shown_item(option, value)


def _shown_item(option: Option, value: Any) -> object:
    """Returns a parsed value as config.toml would have it, without credentials."""
    if value is None or value == ():
        return "never" if option.read is option_parsers.back_within else None
    if option.read in (duration_ms, option_parsers.back_within):
        return duration_text(value)
    if option.read in (option_parsers.addr, option_parsers.listen_at):
        return addr_text(value)
    if option.read is option_parsers.command:
        # Mask before quoting too, because quoting can split a secret.
        argv = [mask_message(os_text(argument)) for argument in value]
        return mask_message(shlex.join(argv))
    if option.read is option_parsers.backbone:
        return _NATS_LOGIN.sub(f"{HIDDEN}@", os_text(value))
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if isinstance(value, int | float):
        return value
    return mask(Source.SETTING, os_text(str(value)))
