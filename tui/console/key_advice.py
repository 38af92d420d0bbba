"""Replaces the `qd` commands that a message suggests with the console's keys. Pure."""

import re
from collections.abc import Callable

_SERVICE = r"([^\s`/]+/[^\s`]+)"
_HOST = r"([\w.-]+)"
_ADVICE = {
    "--signal KILL": "{op_stop_process} on the process, then `X`,",
    rf"qd logs {_SERVICE}": "{log} on {0}",
    rf"qd service {_SERVICE}": "{open} on {0}",
    rf"qd start {_SERVICE}": "{op_start} on {0}",
    rf"qd stop {_SERVICE}": "{op_stop} on {0}",
    rf"qd restart {_SERVICE}": "{op_restart} on {0}",
    rf"qd reload {_SERVICE}": "{op_reload} on {0}",
    "qd start": "{op_start} on the service",
    rf"qd resume {_HOST}": "{op_resume} on {0} in Fleet",
    "qd resume": "{op_resume} in Fleet",
    rf"qd reboot {_HOST}": "{reboot} on {0} in Fleet",
    rf"qd kill {_HOST}": "{op_kill} on {0} in Fleet",
    rf"qd top {_HOST}": "Processes ({view_processes})",
    rf"qd services(?: {_HOST})?(?: --all)?|qd daemons": "Services ({view_daemons})",
    rf"qd checks {_HOST}": "Checks ({view_checks})",
    "qd patches --refresh": "{patches_refresh} in Patches",
    "qd images --refresh": "{images_refresh} in {view_images}",
    rf"qd patches {_HOST}": "Patches ({view_patches})",
    rf"qd images {_HOST}": "{view_images}",
    "qd status|qd nodes": "Fleet ({view_fleet})",
    "qd hardware": "{view_hardware}",
    "qd changes": "{view_changes}",
    "qd unwatched": "{view_unwatched}",
    "qd contacts test": "{test_contact} in {view_contacts}",
    "qd edit": "{spec}",
    "qd jobs": "Jobs ({view_jobs})",
    "qd failures": "{view_failures}",
    "qd view events": "Events ({view_events})",
    "qd patch": "{patch} in Fleet",
    "qd reboot": "{reboot} in Fleet",
    "qd run --rolling": "{run} as a rolling job",
    rf"qd jobs cancel {_HOST}": "{op_job_cancel} in Jobs",
    rf"qd jobs resume {_HOST}": "{op_job_resume} in Jobs",
    rf"qd jobs resume {_HOST} --retry": "{op_job_retry} in Jobs",
    r"qd silence \w+ --for 0": "{op_silence} in Alerts",
    rf"qd silence 'fleet name={_HOST}' --for \w+": "{silence} on {0} in Fleet",
    "qd confirm": "{confirm}",
    "qd checks add NAME URL": "{add_check}",
    "qd checks pause NAME": "{pause_check} in Checks",
    "qd contacts add NAME URL": "{add_contact} in Alerts",
}
"""The replacement for each pattern of a command. `{ID}` is the key of an action, and `{0}` the command's target."""


def with_keys(text: str, key_of: Callable[[str], str]) -> str:
    """Replaces each `qd` command in backticks with the equivalent keyboard shortcut, if there is one."""

    def replace(quoted: re.Match[str]) -> str:
        without_mesh = quoted[1].partition(" --mesh ")[0]
        for pattern, advice in _ADVICE.items():
            command = re.fullmatch(pattern, without_mesh)
            if command:
                keys = {action: f"`{key_of(action)}`" for action in re.findall(r"{([a-z_]+)}", advice)}
                return advice.format(*command.groups(), **keys)
        return quoted[0]

    return re.sub(r"`([^`]+)`", replace, text)
