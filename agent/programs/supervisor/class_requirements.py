"""Reads the requirements of a daemon class before its start."""

import msgspec

from agent.programs.reconciler.actions import DispatchError
from agent.programs.supervisor.launch import command_of, run_command
from agent.programs.supervisor.run_files import new_run
from agent.programs.supervisor.supervisor_context import SupervisorContext
from agent.spec.parser import read_resources
from agent.spec.spec_file import DaemonSpec, Resources
from discovery.errors import LocalError

LOAD_TIMEOUT_S = 30.0
"""Timeout for importing the class. Shorter than the engine's start timeout (60 s), so the real cause is reported."""


async def read_requirements(context: SupervisorContext, spec: DaemonSpec) -> Resources | None:
    """Returns the resources that a daemon's class requires, or None if it declares none.

    Loads the class in a short-lived process. Raises DispatchError if loading or querying the class fails.
    """
    env = context.environment(new_run(spec))
    command = [*command_of(spec), "--requirements"]
    end, last_line = await run_command(command, env, spec, LOAD_TIMEOUT_S)
    if end is None:
        raise DispatchError(f"entry point {spec.entry_point}: not loaded within {LOAD_TIMEOUT_S:g} s")
    if end.status != 0:
        raise DispatchError(last_line or f"entry point {spec.entry_point}: {end.describe()}")
    try:
        return read_resources(msgspec.json.decode(last_line))
    except (LocalError, msgspec.DecodeError) as error:
        raise DispatchError(f"entry point {spec.entry_point}: {error}") from error
