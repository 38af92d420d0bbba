"""Previews an image job on this host."""

from pathlib import Path

from agent.images import IMAGES_FOLDER
from agent.images.update.plan import UpdatePlan, UpdateRequest
from agent.protocol.api.jobs import IMAGE_PLAN_TIMEOUT_S, ImagePlan, ImagePlanRequest
from agent.system.processes.machine import machine
from agent.system.processes.reader import Reader, ReaderFailed
from discovery.errors import Refused

_PREVIEW = Reader("agent.images.update.main:preview", UpdateRequest, UpdatePlan, is_heavy=False)


async def preview_images(node_folder: Path, request: ImagePlanRequest) -> ImagePlan:
    """Returns what an image update or rollback would do, without changing anything. Raises Refused if planning fails."""
    require_real_engines()
    update = UpdateRequest(
        folder=str(node_folder / IMAGES_FOLDER),
        patterns=request["patterns"],
        rollback=request["rollback"],
        asks_registry=request["asks_registry"],
    )
    try:
        plan = (await _PREVIEW.run(update, IMAGE_PLAN_TIMEOUT_S)).masked()
    except ReaderFailed as error:
        raise Refused("failed", str(error)) from error
    if plan.error is not None:
        raise Refused("failed", plan.error)
    changes = {change.service.key: change.effect for change in plan.changes}
    return ImagePlan(changes=changes, held=plan.held, unmatched=plan.unmatched, notes=plan.notes)


def require_real_engines() -> None:
    """Raises Refused for an isolated agent, as in the demo. Its subprocesses would see the machine's real containers."""
    if machine().is_isolated:
        raise Refused("unsupported", "this agent is isolated from its machine, and changes no images")
