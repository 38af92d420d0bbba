"""Formats the `qd operators` commands that `qd deploy` and `qd undeploy` suggest."""

import shlex

from agent.system.home import Home


def operators_command(home: Home, mesh: str, *arguments: str) -> str:
    """Returns a `qd operators` command line, adding `--home` and `--mesh` if needed.

    `arguments` must already be quoted for a shell.
    """
    argv = ["qd operators", *arguments]
    if home.root:
        argv += ["--home", shlex.quote(str(home.root))]
    if len(home.meshes()) > 1:
        argv += ["--mesh", mesh]
    return " ".join(argv)
