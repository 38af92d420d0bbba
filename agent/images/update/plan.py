"""The data that the agent exchanges with the process that updates images."""

import msgspec

from agent.images.running import RunningImage
from agent.text.masking import Source, mask

REQUEST_FILE = "images-request.json"
PLAN_FILE = "images-plan.json"
DIFFERS = "its files differ from its running containers"


class UpdateError(Exception):
    """Raised if a service can't be updated. The message is one masked line, and never has a variable's value."""


class UpdateRequest(msgspec.Struct, frozen=True, kw_only=True):
    folder: str
    """The node's folder for image checks and update records."""
    patterns: list[str]
    rollback: bool = False
    is_window: bool = False
    is_retry: bool = False
    digests: dict[str, str] = {}
    """The digests with which earlier hosts of the job have passed, by `RunningImage.tag_key`."""
    rolled_back: list[str] = []
    """Digests and image ids that other jobs report as rolled back."""
    asks_registry: bool = True
    """False for a preview that only has to validate the selection."""


class ComposeFiles(msgspec.Struct, frozen=True):
    """The arguments with which a Compose project was started, according to a container's labels."""

    project: str
    folder: str
    config_files: tuple[str, ...]
    env_files: tuple[str, ...]


class Service(msgspec.Struct, frozen=True, kw_only=True):
    """A Compose service (with `files`), a Quadlet (with `unit`), or any other container."""

    key: str
    """`PROJECT/SERVICE`, or else the name of the unit or container."""
    image: RunningImage
    containers: tuple[str, ...]
    files: ComposeFiles | None = None
    unit: str | None = None

    @property
    def names(self) -> tuple[str, ...]:
        """The names by which a pattern can select this service."""
        if self.files is not None:
            return (self.key, self.files.project)
        stem = self.key.removesuffix(".service")
        aliases = (self.key, stem, *self.containers)
        return (*aliases, *(f"{project}/{name}" for project in aliases for name in aliases))


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """The replacement of one service's image."""

    service: Service
    previous_id: str
    """The image to which a rollback returns."""
    new_id: str = ""
    """Empty until the image is downloaded."""
    digest: str = ""
    """The new image's digest in its registry; empty for a rollback."""
    companions: tuple[str, ...] = ()
    """Keys of the services that share a namespace of this service, and so have to be recreated with it."""
    must_be_healthy: bool = True
    """False if the service's health check already failed before the first attempt."""
    versions: str = ""
    """The old and new version for display, such as `1.4 → 1.5`."""
    is_step: bool = False
    """True for a Compose service that runs once, such as a migration."""
    steps: tuple[str, ...] = ()
    """Keys of this service's steps that change with it, and that its rollback therefore includes."""

    @property
    def is_rollback(self) -> bool:
        return not self.digest

    @property
    def effect(self) -> str:
        """A description of the change for the operator: the versions, and the other services that are recreated with it."""
        if not self.companions:
            return self.versions
        return f"{self.versions} (recreating {', '.join(self.companions)} with it)"

    def __str__(self) -> str:
        return f"{self.service.key} {self.effect}"


class UpdatePlan(msgspec.Struct, kw_only=True):
    changes: list[Change] = []
    held: dict[str, str] = {}
    """The reason why each selected service is held back, by key."""
    blocked: list[str] = []
    """Keys of the held-back services that have a new image, and that only the user can make safe to update."""
    unmatched: list[str] = []
    """Patterns that select nothing on this host."""
    digests: dict[str, str] = {}
    """The digest that each selected tag has on this host after the changes."""
    rolled_back: list[str] = []
    """Digests and image ids that this plan rolls back, or skips because of an earlier rollback."""
    unread: list[str] = []
    """Tags for which the registry gave no digest."""
    affected: list[str] = []
    """The units and containers that the changes may disturb: all those of the changed projects."""
    resumed: list[str] = []
    """Containers that an interrupted change has left stopped, and that these changes start again."""
    begun: list[str] = []
    """Keys of the services whose change is recorded, so that a rollback undoes this change and no earlier one."""
    notes: list[str] = []
    """Warnings, such as about containers that this agent can't see."""
    error: str | None = None

    def masked(self) -> UpdatePlan:
        """Returns the plan with secrets masked in its messages. The agent does this, because only it knows the secrets."""
        return msgspec.structs.replace(
            self,
            held={key: mask(Source.JOB_OUTPUT, reason) for key, reason in self.held.items()},
            notes=[mask(Source.JOB_OUTPUT, note) for note in self.notes],
            error=None if self.error is None else mask(Source.JOB_OUTPUT, self.error),
        )
