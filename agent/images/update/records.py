"""Stores the last image change of each service durably, so that the change can be finished or rolled back."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

import msgspec

from agent.images.update.plan import Change, UpdateError
from agent.process.system.small_files import sync_folder, write_file

RECORDS_FILE = "updates.json"
ROLLED_BACK_MAX = 1000
Phase = Literal["switching", "started", "passed"]


class ServiceRecord(msgspec.Struct):
    change: Change
    phase: Phase
    """`switching` from before the tag moves until the new containers have started; `passed` after the health gate."""
    unproven_ids: list[str] = []
    """Images that were installed since the service last passed the health gate. None becomes the previous image."""


class SavedImage(msgspec.Struct, frozen=True):
    """An image that got an additional tag, so that the engine keeps the image for a rollback."""

    service: str
    image_id: str

    @property
    def tag(self) -> str:
        """The additional tag. It includes the id, so that saving an image never replaces another saved image."""
        path = "/".join(map(_path_component, self.service.split("/")))
        return f"localhost/qd-before/{path}:{short_id(self.image_id)}"


class Records(msgspec.Struct):
    services: dict[str, ServiceRecord] = {}
    saved: list[SavedImage] = []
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
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise UpdateError(f"{path} is damaged; delete it, which forgets the previous images") from None


def store_records(folder: Path, records: Records) -> None:
    folder.mkdir(mode=0o700, exist_ok=True)
    write_file(folder / RECORDS_FILE, msgspec.json.encode(records), durable=True)
    sync_folder(folder.parent)


def short_id(digest: str) -> str:
    return digest.rpartition(":")[2][:12]


def _path_component(name: str) -> str:
    """Converts a name to a valid part of a repository's name. Different names give different results."""
    if re.fullmatch(r"[a-z0-9]+([._-][a-z0-9]+)*", name) and len(name) <= 80:
        return name
    letters = re.sub(r"[^a-z0-9]", "", name.lower())[:80]
    return letters + hashlib.sha256(name.encode()).hexdigest()[:8]
