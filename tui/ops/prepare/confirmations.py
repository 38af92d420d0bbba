"""Prepares the lines and the question with which the command line confirms an operation. Pure."""

from collections.abc import Sequence

from agent.protocol.api.admission import KeysResponse
from agent.text.safe_text import pad, width
from tui.model.ops.blast_radius import Forecast, age_text
from tui.prompts import Confirmation


def forecast_lines(forecast: Forecast) -> list[str]:
    widest = max((width(name) for name, _ in forecast.lines), default=0)
    lines = [f"{forecast.title}:", *(f"  {pad(name, widest)}  {effect}" for name, effect in forecast.lines)]
    lines += filter(None, (forecast.summary, forecast.order_text, forecast.mute_text, forecast.shown_text))
    lines += [f"  ! {warning}" for warning in forecast.warnings]
    return list(filter(None, [*lines, age_text(forecast.data_age_ms)]))


def forecast_confirmation(command: str, question: str, forecast: Forecast, signing_key: str) -> Confirmation:
    lines = [*forecast_lines(forecast), f"signed as {signing_key}"]
    return Confirmation(command, question, lines, forecast.count if forecast.must_type_count else None)


def order_confirmation(verb: str, offline_hosts: Sequence[str]) -> Confirmation:
    """Returns the confirmation for queueing an operation with `--when-back`."""
    effect = f"{verb.replace('_', ' ')} will run when the host is back, before it starts its daemons"
    return Confirmation(verb, "continue?", [f"{', '.join(offline_hosts)}: away; {effect}"])


def spec_confirmation(command: str, signing_key: str) -> Confirmation:
    return Confirmation(command, "apply it?", [f"signed as {signing_key}"])


def rotation_confirmation(mesh: str, agent: str, keys: KeysResponse, signing_key: str) -> Confirmation:
    """Returns the confirmation for `qd rotate-key`. `keys` is the key state that the node `agent` has reported."""
    others = sum(member["state"] != "dead" for member in keys["members"])
    effect = f"mesh {mesh}: {agent} and {others} other nodes get a new key"
    return Confirmation("rotate-key", "replace the key?", [f"{effect}; signed as {signing_key}"])
