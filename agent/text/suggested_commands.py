"""Adds `--mesh` to the commands that a message suggests. Pure."""

import re

_MESH_COMMAND = re.compile(
    r"`qd (?:apply|edit|contacts|secrets|specs|operators|audit|invite|rotate-key|put|silence|forget)\b[^`]*`"
)
"""A quoted command whose effect depends on the mesh. Commands that take the id of a job or change find its mesh."""


def with_mesh_option(text: str, mesh: str) -> str:
    """Adds `--mesh` to each `qd` command that a message suggests, unless the command already names a mesh or agent."""
    return _MESH_COMMAND.sub(lambda match: f"`{command_in_mesh(match[0].strip('`'), mesh)}`", text)


def command_in_mesh(command: str, mesh: str) -> str:
    """Returns a `qd` command with `--mesh`, unless it names a mesh or an agent already."""
    if not command.startswith("qd ") or "--mesh" in command or "--via" in command:
        return command
    arguments, redirect, file = command.partition(" >")
    return f"{arguments} --mesh {mesh}{redirect}{file}"
