"""`qd tag`: adds, changes and removes the tags of running nodes."""

from collections.abc import Sequence
from functools import partial

import click

from tui.cli.commands.operate.node_ops import OP_OPTIONS, act_on_nodes
from tui.cli.common import complete_node_names, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.exit_codes import USAGE, Fail
from tui.keys.known_hosts import KnownHosts
from tui.ops.scope import Scope
lazy from agent.protocol.settings.config import resolve
lazy from agent.protocol.settings.options import AGENT_OPTIONS

FILTER_PREFIX = "tag."
"""Prefix of a filter such as tag.zone=a, which selects nodes. All other arguments with `=` are tags to set."""


@click.command(cls=QdCommand)
@click.argument(
    "words", nargs=-1, required=True, metavar="NODE... [KEY=VALUE]...", shell_complete=complete_node_names
)
@click.option(
    "--untag", metavar="KEY", multiple=True, help="Remove the tag with this key. Can be given several times."
)
@scoped(*OP_OPTIONS)
def tag(scope: Scope, words: tuple[str, ...], untag: tuple[str, ...]) -> int:
    """Add or change tags of NODEs, such as rack=3. Filters and the spec can select nodes by them.

    Other tags are kept. Daemons whose placement depends on a tag may start, stop or move. A change that brings a
    daemon, a command check, a check with secrets or a patch window onto a node requires the admin role.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd tag web-1 web-2 rack=3 --untag old
    """
    tags = [word for word in words if "=" in word and not word.startswith(FILTER_PREFIX)]
    nodes = [word for word in words if word not in tags]
    if not nodes or not (tags or untag):
        raise Fail(USAGE, "tag: specify at least one node, and a tag as KEY=VALUE or --untag KEY")
    add = parse_tag_arguments(tags, untag)
    remove = list(dict.fromkeys(untag))
    update_known_host = partial(KnownHosts(scope.home).retag, add=add, remove=remove)
    return run_async(
        act_on_nodes("tag", scope, {"add": add, "remove": remove}, nodes, on_done=update_known_host)
    )


def parse_tag_arguments(assignments: Sequence[str], untag: Sequence[str]) -> dict[str, str]:
    """Parses KEY=VALUE arguments with the agent's rules. Raises Fail if an `untag` key has a value or is also set."""
    options = [option for option in AGENT_OPTIONS if option.name == "tag"]
    tags = dict(resolve(options, {"tag": tuple(assignments)}, None, {})["tag"]) if assignments else {}
    for key in untag:
        if "=" in key:
            raise Fail(USAGE, f"--untag {key}: specify only the key: --untag {key.partition('=')[0]}")
        if key in tags:
            raise Fail(USAGE, f"--untag {key}: {key}={tags[key]} is also being added; use one or the other")
    return tags
