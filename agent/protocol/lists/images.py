"""The list of running containers, with the state of their images."""

from typing import Annotated, Literal, get_args

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, Node, NodeId

ImageState = Literal["pending", "unknown", "current", "pinned", "local"]
IMAGE_STATES: tuple[str, ...] = get_args(ImageState)
CHECK_BUDGET_S = 480.0
"""Time after which a host's check starts no further registry request."""


class ListedImage(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    name: Annotated[str, Doc("name of the container")]
    project: Annotated[str | None, Doc("Compose project")] = None
    image: Annotated[str, Doc("the container's image reference")]
    state: Annotated[
        str,
        Doc("state; `current` means that the tag still points to the running image", choices=IMAGE_STATES),
    ]
    checked_at_ms: Annotated[int | None, Doc("when the tag was last checked")] = None
    reason: Annotated[str | None, Doc("why the state is unknown")] = None
    service: Annotated[str | None, Doc("Compose service")] = None
    version: Annotated[str | None, Doc("version label of the running image, or else its id")] = None
    previous: Annotated[str | None, Doc("the version to which `qd images rollback` would return")] = None
    node_id: NodeId = None


IMAGES = ListSpec(
    "images",
    ListedImage,
    "running containers, and whether their images have an update",
    identity=("node_id", "name", "image"),
    timeout_s=10,
    refresh_s=CHECK_BUDGET_S + 130,
)
