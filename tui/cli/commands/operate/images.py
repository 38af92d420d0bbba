"""`qd images`: lists the images of running containers, and updates or rolls them back in a rolling job."""

from collections.abc import Sequence
from functools import partial

import click

from agent.protocol.lists.images import IMAGES
from agent.protocol.ops.job_args import ALL_SERVICES, check_service_pattern
from agent.protocol.restrictions import Effect
from tui.cli.commands.operate.rolling_run import run_job, settle_option
from tui.cli.common import complete_node_names, needs_confirmation, print_json, print_text, run_async, scoped
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.lists import print_list, read_list
from tui.cli.row_selection import ListArguments, RowSelection
from tui.cli.targets import Selection, select_targets
from tui.exit_codes import FAILED, OK, USAGE, Fail, as_usage_error
from tui.model.ops.job_plan import JobOptions
from tui.ops.scope import Scope
lazy from tui.ops.prepare import JobOperation, Prepared
lazy from tui.ops.prepare.images import image_fields
lazy from tui.ops.sender import Target


@click.group(cls=ListGroup)
@click.option(
    "--refresh",
    is_flag=True,
    help="Query the registries now, even on hosts without `check_images`. Requires the operate role.",
)
@scoped()
@list_arguments(ListArguments(IMAGES.name, noun="containers"))
@click.pass_context
def images(ctx: click.Context, scope: Scope, selection: RowSelection, refresh: bool) -> int | None:
    """List the running Docker and Podman containers, and whether their images have an update.

    An image is `pending` if its tag has moved in the registry, and `current` if the tag is unchanged. Hosts with
    `check_images = true` in `[[host]]` check once a day.

    \b
    Example:
      qd images --refresh
    """
    if ctx.invoked_subcommand is not None:
        return None
    listing = run_async(read_list(scope, IMAGES, selection.hosts, refresh=refresh))
    # An engine or host that couldn't be read may well have running containers.
    empty = "no containers found, but the list is incomplete:" if listing.lines() else ""
    return print_list(scope, IMAGES, listing, selection, empty=empty)


@images.command()
@click.argument(
    "names",
    nargs=-1,
    required=True,
    metavar="HOST[/PROJECT[/SERVICE]]...",
    shell_complete=complete_node_names,
)
@settle_option
@scoped("yes", "dry_run")
def update(scope: Scope, names: tuple[str, ...], settle: int | None) -> int:
    """Update the images of Compose services and Quadlets, one host at a time.

    The next host starts when this one is as healthy as before, and gets the same images. A failure stops the job, and
    nothing is rolled back automatically. A project that can't be recreated safely is held back, with the reason.
    Requires the admin role.

    HOST can also be `all` or a filter. Name a Quadlet as HOST/UNIT.

    \b
    Example:
      qd images update all/shop --dry-run
    """
    return run_async(_change_images(scope, names, settle, is_rollback=False))


@images.command()
@click.argument(
    "names", nargs=-1, required=True, metavar="HOST/PROJECT/SERVICE...", shell_complete=complete_node_names
)
@settle_option
@scoped("yes", "dry_run")
def rollback(scope: Scope, names: tuple[str, ...], settle: int | None) -> int:
    """Return a service to the image that it ran before its last update.

    Volumes are not rolled back. Patch windows skip the abandoned image from now on. Name a Quadlet as HOST/UNIT.
    Requires the admin role.

    \b
    Example:
      qd images rollback web-1/shop/app
    """
    return run_async(_change_images(scope, names, settle, is_rollback=True))


async def _change_images(
    scope: Scope, names: Sequence[str], settle_ms: int | None, *, is_rollback: bool
) -> int:
    verb = "images rollback" if is_rollback else "images update"
    selectors = _selectors_by_pattern(names, is_rollback)
    is_dry_run = bool(scope.options["dry_run"])
    selection = Selection([], [])
    patterns: dict[str, list[str]] = {}
    async with scope.resolver() as resolver:
        for pattern, words in selectors.items():
            found = await select_targets(resolver, verb, words, scope.mesh, effect=Effect.RUN_PROGRAMS)
            added = [target for target in found.targets if target.id not in patterns]
            selection = Selection(
                [*selection.targets, *added],
                [*selection.missed, *found.missed],
                found.host_filter or selection.host_filter,
            )
            for target in found.targets:
                patterns.setdefault(target.id, []).append(pattern)
        operation = JobOperation(
            image_fields(patterns, rollback=is_rollback),
            JobOptions(settle_ms=settle_ms),
            (),
            is_shown=is_dry_run or needs_confirmation(scope),
        )
        preview = partial(_print_preview, scope) if is_dry_run else None
        return await run_job(scope, resolver, operation, selection, preview)


def _selectors_by_pattern(names: Sequence[str], is_rollback: bool) -> dict[str, list[str]]:
    """Groups the HOST parts of `HOST/PROJECT/SERVICE` arguments by the rest. Raises Fail for a malformed argument."""
    selectors: dict[str, list[str]] = {}
    for name in names:
        host, slash, pattern = name.partition("/")
        if not host or (is_rollback and not pattern):
            raise Fail(USAGE, f"{name}: not a service; name one as HOST/PROJECT/SERVICE")
        if not slash:
            pattern = ALL_SERVICES
        with as_usage_error(name):
            check_service_pattern(pattern)
        selectors.setdefault(pattern, []).append(host)
    return selectors


async def _print_preview(scope: Scope, prepared: Prepared, batches: list[list[Target]]) -> int:
    """Prints the images that each host would change or keep. Returns FAILED if that is unknown for a host."""
    if prepared.details.role_refusal is not None:
        raise prepared.details.role_refusal
    rows = []
    lines = [prepared.forecast.order_text]
    lines += [f"{name}: {effect}" for name, effect in prepared.forecast.lines]
    for number, (target,) in enumerate(batches, 1):
        plan = prepared.details.image_plans.get(target.id)
        rows.append(
            {
                "node": target.name,
                "id": target.id,
                "mesh": target.mesh,
                "batch": number,
                "dry_run": True,
                "changes": plan["changes"] if plan else None,
                "held_back": plan["held"] if plan else None,
            }
        )
    if scope.json:
        print_json(rows)
    else:
        print_text("\n".join([*lines, "nothing was started"]))
    return FAILED if any(row["changes"] is None for row in rows) else OK
