"""Starts, stops and restarts guests with their hypervisor's own commands, which respect its locks."""

import asyncio
import logging
import time
from collections.abc import Sequence

from agent.host.services.guests.guest import Guest
from agent.host.services.guests.hypervisor_watch import HypervisorWatch, current_moment
from agent.host.services.service import START_CHECK_S, VERB_STATES, Outcome
from agent.system.processes.run_program import START_ERRORS, run_program
from agent.system.runtime.tasks import Tasks
from agent.text.masking import Source, mask
from discovery.errors import Refused

logger = logging.getLogger(__name__)

RESPONSE_TIMEOUT_S = 20.0
"""Time to wait for a start, stop or restart. A slower one is reported as `accepted`, and continues."""
PROGRAM_TIMEOUT_S = 1800.0
STATE_TIMEOUT_S = 180.0
"""Time for a guest to reach its new state after a program that only sends a request, such as `virsh shutdown`."""
ERROR_CHARS = 300


class GuestControl:
    """Starts and stops guests for operators. A new command for a guest stops the wait for the previous command."""

    def __init__(self) -> None:
        self._tasks = Tasks("services")
        self._latest: dict[tuple[str, str], asyncio.Future[Outcome]] = {}
        """Future result of each guest's command in progress, by engine and guest id."""

    async def control(self, verb: str, watch: HypervisorWatch, guest: Guest) -> Outcome:
        """Starts, cleanly stops or restarts a guest."""
        if verb == "start" and guest.state == "running":
            return "done", "running", f"{guest.name} is already running"
        if verb == "stop" and guest.state == "stopped":
            watch.expected.release(guest, current_moment())
            return "done", "stopped", None
        if guest.state == "stopped":
            verb = "start"

        logger.debug("%s guest %s through %s", verb, guest.id, watch.kind.engine)
        outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self._latest[watch.kind.engine, guest.id] = outcome
        watch.expected.commands[guest.id] = verb
        self._tasks.spawn(self._apply(verb, watch, guest, outcome))
        await asyncio.wait([outcome], timeout=RESPONSE_TIMEOUT_S)
        if outcome.done():
            return outcome.result()
        return "accepted", VERB_STATES[verb], f"{guest.name} is still {VERB_STATES[verb]}"

    async def _apply(
        self, verb: str, watch: HypervisorWatch, guest: Guest, outcome: asyncio.Future[Outcome]
    ) -> None:
        key = watch.kind.engine, guest.id
        try:
            for argv in watch.backend.commands(verb, guest):
                await _run(argv)
            await _wait_for_state(verb, watch, guest)
            outcome.set_result(("done", "stopped" if verb == "stop" else "running", None))
        except Refused as error:
            logger.debug("%s of guest %s failed", verb, guest.id)
            outcome.set_result(("failed", "failed", f"{guest.name}: {error.sentence}"))
        finally:
            if self._latest.get(key) is outcome:
                del self._latest[key]
                del watch.expected.commands[guest.id]


async def _run(argv: Sequence[str]) -> None:
    """Runs a hypervisor's program. Raises Refused with the program's error message if it fails."""
    try:
        status, output = await run_program(argv, PROGRAM_TIMEOUT_S)
    except TimeoutError as error:
        raise Refused("failed", f"{argv[0]} didn't finish") from error
    except START_ERRORS as error:
        raise Refused("failed", f"can't run {argv[0]}: {error}") from error
    if status != 0:
        message = " ".join(mask(Source.QUOTED_LOG, output, max_chars=ERROR_CHARS).split())
        raise Refused("failed", f"{argv[0]}: {message or f'exit status {status}'}")


async def _wait_for_state(verb: str, watch: HypervisorWatch, before: Guest) -> None:
    """Waits until a guest has the state that `verb` asks for. Raises Refused after a new crash or a timeout."""
    wanted = "stopped" if verb == "stop" else "running"
    deadline_s = time.monotonic() + STATE_TIMEOUT_S
    while time.monotonic() < deadline_s:
        await asyncio.sleep(START_CHECK_S)
        await watch.refresh()
        guest = next((each for each in watch.reading.value if each.id == before.id), None)
        # A transient guest disappears when it stops.
        state = "stopped" if guest is None else guest.state
        if state == wanted:
            return
        stop = None if guest is None else guest.stop
        if stop is not None and stop != before.stop and stop.cause == "crashed":
            raise Refused("failed", stop.reason or "crashed right after its start")
    raise Refused("failed", f"still not {wanted}")
