"""A daemon in Python. It counts the seconds that it has run, and continues after a restart, also on another host.

To run it on your hosts, copy it there:

    qd copy examples/counter.py 'kind=compute:/srv/'

and add it to your spec. QD_PYTHON is the Python of the agent. It has the library that this file imports.

    [[daemon]]
    name = "counter"
    command = ["sh", "-c", 'exec "$QD_PYTHON" /srv/counter.py']
    readiness = "sd_notify"

If you installed the agent yourself with pip, you can install this folder beside it (`pip install ./examples`) and write
`entry_point = "counter"` instead of the command. `qd deploy` installs no pip, so there you need the command.
"""

import asyncio
import sys
from typing import Any

from quarterdeck.sdk import (
    HEALTHY,
    BackpressureOff,
    BackpressureOn,
    DaemonControl,
    DrainFinish,
    DrainStart,
    Health,
    MeshDaemon,
    Shutdown,
    daemon_main,
    degraded,
)


class Counter(MeshDaemon):
    """Only `name` and `process` are required. Each start of the daemon creates a new object, without arguments."""

    name = "counter"

    def __init__(self) -> None:
        self.seconds = 0
        self.slowed = 0.0
        self.ended = asyncio.Event()

    def requirements(self) -> dict[str, Any]:
        """Returns the resources to reserve: `cpu` in cores, `memory` in bytes or as "64M". Both are optional. Used only
        with `entry_point`, and only if the spec has no `resources`."""
        return {"cpu": 0.1, "memory": "64M"}

    def restore(self, state: bytes) -> None:
        """Receives the last result of `snapshot`. Called before `process`, but not at the first start."""
        self.seconds = int(state)

    async def process(self) -> None:
        """Does the work. Returning is a clean exit, an exception is a crash. In both cases the agent starts the daemon
        again, as long as the spec lists it."""
        print(f"counting on from {self.seconds}", flush=True)
        while not self.ended.is_set():
            self.seconds += 1
            try:
                await asyncio.wait_for(self.ended.wait(), 1 + 4 * self.slowed)
            except TimeoutError:
                pass
        print(f"stopped at {self.seconds}", flush=True)

    def snapshot(self) -> bytes:
        """Returns the state for the next start, at most 16 MiB. b"" keeps the earlier state. Called every 10 s and at a
        clean exit. With `count = 1` in the spec, the state moves to another host together with the daemon."""
        return str(self.seconds).encode()

    def health(self) -> Health:
        """Returns HEALTHY, `degraded("why")` or `unhealthy("why")`. Called about twice a second, so it must be fast."""
        return degraded("slowed by backpressure") if self.slowed else HEALTHY

    def saturation(self) -> float | None:
        """Returns the load of the daemon, from 0.0 to 1.0, or None if it is unknown."""
        return self.slowed

    def on_control(self, control: DaemonControl) -> None:
        """Reacts to changes of the node, and must return at once. After a Shutdown, `process` has `grace_period_ms` to
        return; then it is cancelled. Without this method, it is cancelled immediately."""
        match control:
            case Shutdown(grace_period_ms=_):
                self.ended.set()
            case DrainStart(grace_period_ms=left_ms):
                print(f"the node is drained: {left_ms / 1000:g} s to hand over", flush=True)
            case DrainFinish():
                print("the drain was lifted", flush=True)
            case BackpressureOn(level=level):
                self.slowed = level
            case BackpressureOff():
                self.slowed = 0.0


if __name__ == "__main__":
    sys.exit(daemon_main(Counter()))
