"""Builds the operation for an update or rollback of images, and describes its effect on each host. Pure."""

from collections.abc import Mapping, Sequence

import msgspec

from agent.protocol.api.jobs import ImagePlan
from agent.protocol.ops.job_args import ALL_SERVICES, ImageArgs
from agent.views.fleet.node_row import NodeRow
from discovery.text import clean
from tui.exit_codes import FAILED, USAGE, Fail
from tui.ops.prepare.operations import Details, JobOperation


def image_fields(patterns: Mapping[str, Sequence[str]], *, rollback: bool) -> dict[str, object]:
    """Returns the `fields` of a JobOperation. `patterns` has the selected projects and services by host id."""
    by_host = {host: list(dict.fromkeys(names)) for host, names in patterns.items()}
    # A signed message is small, so hosts with the same selection share one list.
    common = next(iter(by_host.values()), [])
    others = {host: names for host, names in by_host.items() if names != common}
    return {"images": msgspec.to_builtins(ImageArgs(common, others, rollback))}


def check_image_selection(
    job: JobOperation, args: ImageArgs, hosts: Sequence[NodeRow], details: Details
) -> None:
    """Raises Fail for a project or service that doesn't exist, and for a rollback that isn't possible."""
    plans = details.image_plans
    for host in hosts:
        plan = plans.get(host.id)
        if plan is None:
            continue
        for pattern in plan["unmatched"]:
            # A filter may also select hosts that don't have the project.
            is_elsewhere = any(
                each.id not in plans or pattern not in plans[each.id]["unmatched"] for each in hosts
            )
            is_optional = pattern == ALL_SERVICES or (is_elsewhere and not job.is_named)
            if args.rollback:
                advice = "; ".join(plan["notes"]) or "name one as HOST/PROJECT/SERVICE"
                raise Fail(USAGE, clean(f"{host.name}/{pattern}: no such service; {advice}"))
            if not is_optional:
                advice = "; ".join(plan["notes"]) or f"see `qd images {host.name}`"
                raise Fail(USAGE, clean(f"{host.name}/{pattern}: no such project or service; {advice}"))
        if args.rollback and plan["held"]:
            key, reason = next(iter(plan["held"].items()))
            raise Fail(FAILED, clean(f"{host.name}/{key}: {reason}; nothing was rolled back"))


def image_effects(args: ImageArgs, plan: ImagePlan | None) -> list[str]:
    """Returns a line for each service whose image a host changes or keeps, followed by the host's notes."""
    if plan is None:
        return ["its changes are not known yet"]
    verb = "rolls back" if args.rollback else "updates"
    changes = [f"{verb} {key} {versions}" for key, versions in plan["changes"].items()]
    if not changes:
        changes = ["nothing to roll back" if args.rollback else "nothing to update"]
    held = [f"held back: {key}: {reason}" for key, reason in plan["held"].items()]
    return [clean(text) for text in (*changes, *held, *plan["notes"])]
