"""Serves this host's rows of `qd images`, and runs its daily check.

Only the registries' digests are stored. Each request compares them with the containers that run at that moment.
"""

import asyncio
import logging
import random
import time
from functools import partial
from math import inf
from pathlib import Path

import msgspec

from agent.context.node_context import NodeContext
from agent.host.services.containers.container_units import running_engines
from agent.host.services.containers.docker_api import DockerApi
from agent.images import IMAGES_FOLDER, LAST_CHECK_KEY
from agent.images.running import RunningImage, running_images
from agent.images.schedule import Moment, batch_count, is_check_due, next_batch, start_delay_s
from agent.images.tag_checks import (
    CheckRequest,
    TagCheck,
    TagChecks,
    image_state,
    load_checks,
    merge_check,
    store_checks,
)
from agent.images.update.records import with_previous_versions
from agent.protocol.lists.images import IMAGE_STATES, IMAGES, ListedImage
from agent.protocol.lists.listing import Query, Report
from agent.protocol.reading import READ_TIMEOUT_S, Reading
from agent.protocol.restrictions import Effect, allows
from agent.system.clocks.boottime import boottime_s
from agent.system.files.disk_threads import run_on_disk
from agent.system.processes.process_id import boot_id
from agent.system.processes.reader import Reader, ReaderFailed
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import tick
from agent.text.masking import Source, mask

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 600.0
LIST_WAIT_S = IMAGES.timeout_s - 2
BRIEF_MAX_AGE_S = 10.0
"""Time for which the host page's requests reuse a list of containers."""
CHECK_TIMEOUT_S = IMAGES.refresh_s - READ_TIMEOUT_S - 10
REASON_MAX_CHARS = 300
CHECK_TAGS = Reader("agent.images.check:check_tags", CheckRequest, TagChecks, is_heavy=False)


class ImageWatch:
    """Checks whether the registries have newer images for the containers that this agent can see."""

    def __init__(self, context: NodeContext, tasks: Tasks) -> None:
        self._context = context
        self._tasks = tasks
        self._folder = context.folder.path / IMAGES_FOLDER
        self._discovery = Reading[list[str]]("containers", [])
        """A message for each engine that is stopped, or that the agent may not access."""
        self._engines: dict[Path, Reading[list[RunningImage]]] = {}
        self._unstored: TagChecks = {}
        """The last results, while the disk doesn't accept them."""
        self._daily_task: asyncio.Task[None] | None = None
        self._check_task: asyncio.Task[None] | None = None
        self._is_scheduled = False
        """True if `_check_task` covers only a batch of the tags."""

    @property
    def _is_enabled(self) -> bool:
        return self._context.host_settings.current.check_images

    def start_daily_checks(self, host_count: int) -> None:
        """Starts or restarts the daily checks, which continue until `check_images` is turned off."""
        if self._daily_task is not None:
            self._daily_task.cancel()
        self._daily_task = self._tasks.keep_running(partial(self._check_daily, host_count))

    async def images(self, query: Query) -> Report[ListedImage]:
        """Returns a row for each running container. Contacts registries only for `query.refresh`."""
        is_recent = time.monotonic() - self._discovery.tried_at < BRIEF_MAX_AGE_S
        if query.refresh:
            await self._check(is_scheduled=False)
        elif not (query.brief and is_recent):
            await self._list_containers(LIST_WAIT_S)

        checks = self._checks()
        rows = [row for engine in self._engines.values() for row in self._rows(engine, checks)]
        rows.sort(key=lambda row: (IMAGE_STATES.index(row.state), row.name))
        if query.brief and not self._is_enabled:
            # One `--refresh` must not leave "unknown" in every later report.
            return Report([row for row in rows if row.state == "pending"])
        unread = self._discovery.unread()
        for engine in self._engines.values():
            unread += engine.unread()
        return Report(rows, self._discovery.value, unread=unread)

    def _rows(self, engine: Reading[list[RunningImage]], checks: TagChecks) -> list[ListedImage]:
        unread = self._discovery.unread() or engine.unread()
        rows = []
        for image in engine.value:
            check = checks.get(image.tag_key) if image.origin == "registry" else None
            state, reason = image_state(image, check, wall_ms())
            if unread:
                state = "unknown"
                reason = unread[0].reason
            elif state == "unknown" and check is None and not self._is_enabled:
                reason = "not checked; use --refresh, or set check_images"
            row = ListedImage(
                name=image.name,
                project=image.project,
                service=image.service,
                image=image.image,
                version=image.version or None,
                previous=image.previous_version or None,
                state=state,
                checked_at_ms=check.at_ms if check else None,
                # The processes that run checks know the registry logins, but not the mesh's secrets.
                reason=reason and mask(Source.CONTAINER_STATE, reason, max_chars=REASON_MAX_CHARS),
            )
            rows.append(row)
        return rows

    def _checks(self) -> TagChecks:
        stored = load_checks(self._folder)
        return stored | {key: merge_check(stored.get(key), check) for key, check in self._unstored.items()}

    async def _list_containers(self, wait_s: float) -> None:
        with self._discovery.attempt():
            engines, gaps, _ = await running_engines()
            previous = self._engines
            self._engines = {}
            refreshes = []
            for engine in engines:
                reading = previous.get(engine.socket, Reading(engine.name, []))
                self._engines[engine.socket] = reading
                refreshes.append(
                    reading.refresh(partial(_read_engine, self._folder, engine, reading), wait_s)
                )
            await asyncio.gather(*refreshes)
            self._discovery.succeed([gap.reason for gap in gaps])

    async def _check_daily(self, host_count: int) -> None:
        context = self._context
        await asyncio.sleep(start_delay_s(context.id, host_count))
        while self._is_enabled:
            last = context.journal.get(LAST_CHECK_KEY, None, Moment)
            if is_check_due(context.id, last, _now()):
                await self._check(is_scheduled=True)
            await tick(POLL_INTERVAL_S)

    async def _check(self, *, is_scheduled: bool) -> None:
        """Runs a check, or waits for the one in progress. The check continues if the caller is cancelled."""
        if self._check_task is not None and self._is_scheduled and not is_scheduled:
            await asyncio.wait([self._check_task])
        if self._check_task is None or self._check_task.done():
            self._is_scheduled = is_scheduled
            self._check_task = self._tasks.spawn(self._ask_registries(is_scheduled))
        await asyncio.wait([self._check_task])

    async def _ask_registries(self, is_scheduled: bool) -> None:
        await self._list_containers(READ_TIMEOUT_S)
        readable = (engine for engine in self._engines.values() if not engine.unread())
        images = [image for engine in readable for image in engine.value if image.origin == "registry"]
        if not images:
            return  # the check stays due, because an engine may still be starting
        checks = self._checks()
        ages_ms = {
            image.tag_key: abs(wall_ms() - checks[image.tag_key].at_ms) if image.tag_key in checks else inf
            for image in images
        }
        if is_scheduled:
            batch = next_batch(ages_ms)
            images = [image for image in images if image.tag_key in batch]
        # Under a rate limit, a fixed order would leave the same tags unchecked every day.
        succeeded = {key for key, check in checks.items() if check.error is None}
        images.sort(key=lambda image: (image.tag_key in succeeded, random.random()))
        may_change_engine = allows(self._context.settings.restriction, Effect.WRITE_FILES)

        logger.debug("checking the images of %d containers", len(images))
        # Recorded first, so that an agent that keeps restarting doesn't repeat the requests.
        began = msgspec.structs.replace(_now(), batches=batch_count(len(ages_ms)))
        self._context.journal.set_urgently({LAST_CHECK_KEY: msgspec.to_builtins(began)})
        try:
            self._unstored |= await CHECK_TAGS.run(CheckRequest(images, may_change_engine), CHECK_TIMEOUT_S)
        except ReaderFailed as error:
            logger.debug("the check of images failed: %s", error.cause)
            failure = TagCheck(wall_ms(), error=f"the check failed: {error}")
            self._unstored |= {image.tag_key: failure for image in images}
        try:
            await run_on_disk(store_checks, self._folder, self._unstored)
        except OSError as error:
            logger.debug("keeping the image checks in memory: %s", error.strerror)
        else:
            self._unstored = {}


async def _read_engine(folder: Path, engine: DockerApi, reading: Reading[list[RunningImage]]) -> None:
    images = await running_images(engine)
    reading.succeed(await with_previous_versions(folder, images))


def _now() -> Moment:
    return Moment(wall_ms(), boot_id(), boottime_s())
