"""Prepares the preview and the confirmation of `--stolen`. Pure."""

from agent.text.formatting import date
from tui.ops.after_theft import REMOVE_SSH_KEYS
from tui.ops.revocation import key_label
from tui.ops.theft_plan import Theft, TheftPlan
from tui.prompts import Confirmation


def lock_out_confirmation(command: str, plan: TheftPlan, theft: Theft, mesh: str) -> Confirmation:
    warning = f"first {REMOVE_SSH_KEYS}, or the thief can still log in"
    return Confirmation(command, "continue?", [*plan_lines(plan, theft, mesh), warning])


def plan_lines(plan: TheftPlan, theft: Theft, mesh: str) -> list[str]:
    lines = [f"in mesh {mesh}, this will:"]
    if plan.needs_new_key:
        lines.append("  create a new admin key on this machine, and sign with that key")
    for key in plan.revoke:
        origin = f", granted by {key.by} at {date(key.at_ms or 0)}; --keep KEY or --since TIME keeps it"
        lines.append(f"  revoke {key_label(key)}{'' if key.fingerprint in theft.keys else origin}")
    for label in sorted(set(map(key_label, plan.kept))):
        lines.append(f"  keep trusting {label}")
    if theft.hosts:
        lines.append(f"  lock out {', '.join(sorted(set(theft.hosts.values())))} permanently")
    reasons = (
        ("offline", plan.offline),
        ("stores a stolen key", plan.exposed),
        ("admitted since the theft", plan.admitted),
        ("not a host, and may be the thief's", plan.visitors),
    )
    for reason, nodes in reasons:
        if nodes:
            lines.append(f"  remove ({reason}): {', '.join(node.name for node in nodes)}")
    staying = sorted(node.name for node in (*plan.hosts, *plan.others))
    lines.append(f"  keep these members: {', '.join(staying)}")
    lines.append("if one of them is unknown or stolen, lock it out too, with `qd forget HOST --stolen`")
    return lines
