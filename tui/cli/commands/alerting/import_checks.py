"""`qd import`: converts the monitors of another tool to checks, and optionally stores their secrets."""

import asyncio
import logging
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

import click

from agent.protocol.lists.listing import Query
from agent.protocol.lists.secrets import SECRETS
from discovery.errors import LocalError, QuarterdeckError
from discovery.wording import counted
from tui.cli.common import STDIN, json_out, read_input, read_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.mesh_choice import choose_mesh
from tui.cli.mesh_client import connect_to_mesh
from tui.cli.send_op import print_failure
from tui.exit_codes import FAILED, OK, USAGE, Fail, as_usage_error
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.lists.services import SERVICES
lazy from agent.spec.spec_file import CheckSpec
lazy from agent.text.textfiles import decode_text
lazy from tui.client.client import Client
lazy from tui.client.kuma_database import MAGIC, read_kuma_database
lazy from tui.model.importing.conversion import NO_MESH, Secret, convert
lazy from tui.model.importing.documents import ACCEPTED_FORMATS, JSON_MAX_BYTES, read_document
lazy from tui.model.importing.kuma import read_database
lazy from tui.model.importing.monitor import Source
lazy from tui.model.importing.targets import MeshTargets
lazy from tui.model.importing.variables import ENV_FILE_MAX_BYTES, parse_env_file
lazy from tui.model.spec.check_entries import for_mesh
lazy from tui.ops.apply_spec import find_target, read_current
lazy from tui.ops.store_value import store_value

logger = logging.getLogger(__name__)

MESH_TIMEOUT_S = 10


@click.command("import", cls=QdCommand)
@click.argument("file")
@click.option(
    "--store-secrets",
    is_flag=True,
    help="Store the passwords and tokens of the file in the mesh. An existing secret is never replaced.",
)
@click.option(
    "--env-file",
    "env_files",
    metavar="FILE",
    multiple=True,
    help="Read Gatus variables from this file of NAME=VALUE lines. The file overrides your environment.",
)
@scoped("timeout", reach=("home", "via", "mesh", "operator_key"))
def import_(scope: Scope, file: str, store_secrets: bool, env_files: tuple[str, ...]) -> int:
    """Convert Uptime Kuma, Gatus or Healthchecks monitors to checks for your spec. The command needs no mesh, applies
    nothing, and prints no password.

    FILE: Uptime Kuma's kuma.db or JSON backup, a Gatus configuration, or the response of Healthchecks'
    /api/v3/checks/; - reads standard input. Anything that can't be converted becomes a comment in the output, and is
    reported on stderr.

    \b
    Example:
      qd import kuma.db --store-secrets
    """
    source = _read_source(file, _environment(env_files))
    scope = choose_mesh(scope)
    active_checks, targets = run_async(_read_mesh(scope))
    with as_usage_error(file, LocalError):
        conversion = convert(source, active_checks, targets)
    if store_secrets:
        status = run_async(_store_secrets(scope, conversion.secrets))
        if status:
            return status

    stdout = json_out()  # Like JSON, a spec must be UTF-8.
    stdout.write(for_mesh(conversion.text, scope.mesh))
    stdout.flush()

    for remark in conversion.remarks:
        print_notice(remark)
    for secret in conversion.secrets:
        manual_step = f"run `qd secrets set {secret.name}`"
        if secret.value is None:
            print_notice(
                f"secret {secret.name}: the file has no usable value for {secret.meaning}; {manual_step}"
            )
        elif not store_secrets:
            print_notice(f"secret {secret.name}: not stored; add --store-secrets, or {manual_step}")
    if conversion.present:
        print_notice(
            f"{counted(conversion.present, 'monitor')} skipped, because the active spec has the same check"
        )
    elif not conversion.enabled_count:
        raise Fail(FAILED, f"{file}: no monitor could be converted; see the reasons above")
    print_notice(
        f"{conversion.enabled_count} of {counted(len(source.monitors), 'monitor')} converted; nothing was applied"
    )
    return OK


def _read_source(file: str, environment: Mapping[str, str]) -> Source:
    try:
        database = None if file == STDIN else read_kuma_database(Path(file).expanduser())
        if database:
            source = read_database(database)
        else:
            data = read_input(file, JSON_MAX_BYTES, "file", f"; {ACCEPTED_FORMATS}")
            if data.startswith(MAGIC):
                raise LocalError("a database can't be read from a pipe; specify its path")
            source = read_document(decode_text(data), environment)
    except ValueError as error:
        raise Fail(USAGE, f"{file}: {error}; {ACCEPTED_FORMATS}") from error
    except LocalError as error:
        raise Fail(USAGE, f"{file}: {error}") from error
    if not source.monitors:
        hint = "is it the file that the tool uses? A copy of kuma.db needs its kuma.db-wal"
        raise Fail(FAILED, f"{file}: its list of monitors is empty; {hint}")
    return source


def _environment(env_files: Sequence[str]) -> dict[str, str]:
    """Returns this process's environment variables, overridden by those in each of `env_files`."""
    environment = dict(os.environ)
    for file in env_files:
        text = read_text(file, ENV_FILE_MAX_BYTES, "file", "; specify a file of NAME=VALUE lines")
        with as_usage_error(file, LocalError):
            environment |= parse_env_file(text)
    return environment


async def _read_mesh(scope: Scope) -> tuple[Sequence[CheckSpec], MeshTargets]:
    """Returns the checks of the active spec, and the mesh's hosts and containers. Both are empty without a mesh."""
    spec = None
    targets = NO_MESH
    try:
        async with asyncio.timeout(MESH_TIMEOUT_S), await connect_to_mesh(scope) as client:
            spec = (await read_current(await find_target(client, (), client.mesh), MESH_TIMEOUT_S)).spec
            targets = await _read_targets(client)
    except (QuarterdeckError, TimeoutError) as error:
        logger.debug("reading the mesh for the import failed: %s", type(error).__name__)
        # A user without a mesh needs no warning.
        if not (scope.via or scope.mesh or scope.home.meshes()):
            return (), NO_MESH
    if spec is None:
        print_notice("can't read the active spec, so check names may conflict with existing ones")
        return (), targets
    if targets is NO_MESH:
        print_notice("the mesh's hosts and containers can't be read now, so their names are not translated")
    return spec.check, targets


async def _read_targets(client: Client) -> MeshTargets:
    addresses = {}
    for node in await client.nodes(client.mesh):
        address = urlsplit(f"//{node.addr or ''}").hostname
        if address and node.kind != "console":
            addresses[node.name.lower()] = address
    query = Query(mesh=client.mesh, all=True, usage=False, units=())
    services = (await client.fetch(SERVICES, query)).rows
    return MeshTargets(addresses, [row for row in services if row.kind == "container"])


async def _store_secrets(scope: Scope, secrets: Sequence[Secret]) -> int:
    """Stores the secrets that the mesh lacks, and stops at the first failure. Returns the exit status."""
    async with await connect_to_mesh(scope) as client:
        existing = {row.name for row in (await client.fetch(SECRETS, Query(mesh=client.mesh))).rows}
        for secret in secrets:
            if secret.name in existing:
                print_notice(f"secret {secret.name}: already exists, value unchanged")
            elif secret.value is not None:
                signer = await scope.signer()
                fields = {"name": secret.name}
                result = await store_value(
                    client, signer, "set_secret", fields, secret.value, scope.timeout_s, print_notice
                )
                status = print_failure("import", f"secret {secret.name}", result)
                if status:
                    return status
                print_notice(f"secret {secret.name}: stored in mesh {client.mesh}")
    return OK
