"""Stores the last image change of each service durably, so that the change can be finished or rolled back."""

import hashlib
import logging
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

import msgspec

from agent.images.running import RunningImage, inspect_image, short_id, version_of
from agent.images.update.plan import Change, UpdateError
from agent.system.files.small_files import sync_folder, write_file

logger = logging.getLogger(__name__)

RECORDS_FILE = "updates.json"
ROLLED_BACK_MAX = 1000
type Phase = Literal["switching", "started", "passed"]


class ServiceRecord(msgspec.Struct):
    change: Change
    phase: Phase
    """`switching` from before the tag moves until the new containers have started; `passed` after the health gate."""
    unproven_ids: list[str] = []
    """Images that were installed since the service last passed the health gate, and weren't seen working.

    None of them becomes the previous image.
    """
    began_ms: int = 0
    running: list[str] = []
    """Services of the Compose project that must run once the switch is complete."""
    config_hash: str = ""
    """Hash of the project's resolved files, which matched the containers before the switch."""


class SavedImage(msgspec.Struct, frozen=True):
    """An image that got an additional tag, so that the engine keeps the image for a rollback."""

    service: str
    image_id: str

    @property
    def tag(self) -> str:
        """The tag that protects the image. It includes the image id, so that one saved image never replaces another."""
        path = "/".join(map(_path_component, self.service.split("/")))
        return f"localhost/qd-before/{path}:{short_id(self.image_id)}"


class Records(msgspec.Struct):
    services: dict[str, ServiceRecord] = {}
    saved: list[SavedImage] = []
    downloads: dict[str, Change] = {}
    """The latest download for each service, which stays on the host even if it is held back."""
    rolled_back: list[str] = []
    """Digests and image ids that patch windows skip, oldest first."""

    def add_rolled_back(self, digests: Iterable[str]) -> None:
        self.rolled_back = list(dict.fromkeys([*self.rolled_back, *digests]))[-ROLLED_BACK_MAX:]


def load_records(folder: Path) -> Records:
    """Reads the records. Raises UpdateError for a damaged file, because a failed image might otherwise count as good."""
    path = folder / RECORDS_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=Records)
    except FileNotFoundError:
        return Records()
    except msgspec.DecodeError, UnicodeDecodeError:
        raise UpdateError(f"{path} is damaged; delete it, which forgets the previous images") from None


def store_records(folder: Path, records: Records) -> None:
    folder.mkdir(mode=0o700, exist_ok=True)
    write_file(folder / RECORDS_FILE, msgspec.json.encode(records), durable=True)
    sync_folder(folder.parent)


def record_working(folder: Path, keys: Iterable[str]) -> None:
    """Records that the services `keys` work with their new images, although another service failed its health check."""
    records = load_records(folder)
    for key in records.services.keys() & keys:
        record = records.services[key]
        record.unproven_ids = [each for each in record.unproven_ids if each != record.change.new_id]
    store_records(folder, records)


async def with_previous_versions(folder: Path, images: list[RunningImage]) -> list[RunningImage]:
    """Sets `previous_version` for each container whose previous image is recorded, and is still on the host."""
    try:
        records = load_records(folder)
    except (UpdateError, OSError) as error:
        logger.debug("the previous images are unknown: %s", type(error).__name__)
        return images
    previous_ids = {
        (name, record.change.service.image.image): record.change.previous_id
        for record in records.services.values()
        for name in record.change.service.containers
    }
    described = []
    for image in images:
        previous_id = previous_ids.get((image.name, image.image), image.image_id)
        previous = {} if previous_id == image.image_id else await inspect_image(image.engine, previous_id)
        described.append(msgspec.structs.replace(image, previous_version=version_of(previous)))
    return described


def _path_component(name: str) -> str:
    """Converts a name to a valid part of a repository's name. Different names give different results."""
    if re.fullmatch(r"[a-z0-9]+([._-][a-z0-9]+)*", name) and len(name) <= 80:
        return name
    letters = re.sub(r"[^a-z0-9]", "", name.lower())[:80]
    return letters + hashlib.sha256(name.encode()).hexdigest()[:8]
