"""Keeps the images that a rollback needs, and removes those that earlier updates have left behind."""

import logging
from collections.abc import Mapping
from pathlib import Path

from agent.images.running import RunningImage
from agent.images.update.engines import find_image, items, run_engine
from agent.images.update.inventory import FoundService
from agent.images.update.plan import Change, Service, UpdateError
from agent.images.update.quadlet import unit_exists
from agent.images.update.records import Records, SavedImage, store_records
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

_ENGINE_ERRORS = (UpdateError, Refused, Unreachable)


def save_previous(folder: Path, records: Records, change: Change) -> None:
    image = change.service.image
    if not find_image(image, change.previous_id):
        logger.debug("%s: its previous image was pruned", change.service.key)
        return
    saved = SavedImage(change.service.key, change.previous_id)
    if saved not in records.saved:
        records.saved.append(saved)
        store_records(folder, records)
    run_engine(image, "tag", saved.image_id, saved.tag)


def record_download(records: Records, change: Change) -> None:
    """Records the image downloaded for a service, and removes the previous download if it was skipped or rolled back."""
    earlier = records.downloads.get(change.service.key)
    records.downloads[change.service.key] = change
    if earlier is not None and earlier.new_id != change.new_id:
        _remove_download(records, earlier)


def release_saved(records: Records, service: Service, keep_id: str = "") -> None:
    """Removes the images that were kept for a rollback of a service, except `keep_id`."""
    for saved in list(records.saved):
        if saved.service == service.key and saved.image_id != keep_id:
            with log_and_ignore(logger, "removing a saved image that may be in use", *_ENGINE_ERRORS):
                if find_image(service.image, saved.tag):
                    run_engine(service.image, "rmi", saved.tag)
                _remove_untagged(service.image, saved.image_id)
                records.saved.remove(saved)


def forget_removed(records: Records, services: Mapping[str, FoundService]) -> None:
    """Drops the images and records of the projects and Quadlets that the user has removed."""
    changes = {key: record.change for key, record in records.services.items()} | records.downloads
    for key, change in changes.items():
        with log_and_ignore(logger, "cleaning up after a removed service", *_ENGINE_ERRORS):
            if not _is_removed(change.service, services):
                continue
            logger.debug("%s was removed, and so are its saved images", key)
            release_saved(records, change.service)
            if key in records.downloads:
                _remove_download(records, records.downloads.pop(key))
            if all(saved.service != key for saved in records.saved):
                records.services.pop(key, None)


def _is_removed(service: Service, services: Mapping[str, FoundService]) -> bool:
    found = services.get(service.key)
    if found is not None and found.containers:
        return False
    if service.files is None:
        return service.unit is not None and not unit_exists(service.unit)
    if any(
        each.containers for each in services.values() if each.service.image.project == service.files.project
    ):
        return False
    # After a failed update, the user may take a project down before rolling it back.
    has_failed = found is not None and found.unfinished is not None
    return not (has_failed and Path(service.files.folder).exists())


def _remove_download(records: Records, download: Change) -> None:
    if all(other.new_id != download.new_id for other in records.downloads.values()):
        with log_and_ignore(logger, "removing a download that may be in use", *_ENGINE_ERRORS):
            _remove_untagged(download.service.image, download.new_id)


def _remove_untagged(running: RunningImage, image_id: str) -> None:
    """Removes an image unless it has a tag. The engine refuses to remove an image in use."""
    image = find_image(running, image_id)
    has_tag = any("@" not in str(name) for name in items(image.get("RepoTags")))
    if image and not has_tag:
        run_engine(running, "rmi", image_id)
