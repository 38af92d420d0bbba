"""`qd append`, `qd tail`: write and read the records of a chain that a spec's [[chain]] defines."""

import asyncio
import contextlib
import hashlib
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator

import click

from agent.protocol.api.user_chains import HOLDERS, HoldersRequest
from agent.protocol.lists.list_spec import Listed
from discovery.errors import RemoteError
from tui.cli.common import STDIN, print_json, print_json_line, print_text, read_input, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.mesh_choice import choose_mesh
from tui.cli.mesh_client import attach_in_mesh
from tui.cli.send_op import print_failure, printed_row
from tui.client.dial.reconnect import RETRY_INTERVAL_S, reconnecting, retry_on_lost_link
from tui.exit_codes import OK, USAGE, Fail
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.ops.message import RETRY_CODES
lazy from agent.protocol.ops.op_args import APPEND_MAX_BYTES
lazy from agent.storage.user_chains import is_user_chain
lazy from agent.text.formatting import elapsed
lazy from agent.views.events.event_dedup import SeenLines
lazy from discovery.text import clean
lazy from tui.cli.text_table import printed_time
lazy from tui.client.client import Client
lazy from tui.ops.op_result import OpResult
lazy from tui.ops.sender import OpSender

logger = logging.getLogger(__name__)

RECORDS_SHOWN = 2_048
NOT_WRITTEN_CODES = ("not_held", "in_update", "leaving", "unknown")
"""Error codes that guarantee that the record wasn't written, so that retrying on another node can't duplicate it."""


class RecordFields(Listed, frozen=True, kw_only=True):
    """A decoded `ChainRecord`. Its text keeps its line breaks and tabs, and is cleaned when it is printed."""

    keeps_text = True

    at_ms: int | None = None
    node: str = ""
    op_id: str | None = None
    text: str | None = None
    base64: str | None = None
    by: str | None = None
    verified: bool = False
    gone: bool = False


@click.command(cls=QdCommand)
@click.argument("chain", metavar="CHAIN")
@click.argument("file", required=False, default=STDIN, metavar="[FILE|-]")
@scoped("timeout")
def append(scope: Scope, chain: str, file: str) -> int:
    """Add FILE, or standard input, to CHAIN as one record.

    CHAIN: a log that is replicated on several nodes. The spec defines it as [[chain]].

    \b
    Example:
      qd append notes today.txt
    """
    scope = choose_mesh(scope)
    _check_chain_name(chain)
    too_large = ", the limit for a record; store larger files with `qd put`"
    return run_async(_append(scope, chain, read_input(file, APPEND_MAX_BYTES, "file", too_large)))


def _check_chain_name(chain: str) -> None:
    if not is_user_chain(chain):
        raise Fail(USAGE, f"{chain}: not the name of a chain; `qd chains` lists them")


async def _send_record(scope: Scope, client: Client, chain: str, content: bytes) -> OpResult:
    """Appends a record to the replicated log `chain`, and returns the result of the last attempt.

    Tries each node that stores the log until one accepts the record. If a node is being updated, repeats the attempts
    until --timeout.
    """
    holders = (await client.ask(HOLDERS, HoldersRequest(chain=chain))).get("holders")
    if not isinstance(holders, list) or not holders or not all(isinstance(each, dict) for each in holders):
        raise RemoteError(
            f"append {chain}: {client.name} lists no node that stores the chain; is it running a different version?"
        )

    sender = OpSender(client, await scope.signer())
    fields = {"chain": chain, "sha256": hashlib.sha256(content).hexdigest()}
    deadline_s = time.monotonic() + scope.timeout_s
    should_retry = False
    while True:
        for holder in holders:
            result = await sender.attempt(
                "append", str(holder.get("id")), fields, scope.timeout_s, content=content
            )
            result |= {"target": holder.get("name"), "id": holder.get("id"), "mesh": client.mesh}
            if result["result"] != "unreachable" and result["code"] not in NOT_WRITTEN_CODES:
                return result
            logger.debug("%s didn't store the record: %s", holder.get("name"), result["result"])
            should_retry = should_retry or result["code"] in RETRY_CODES
        if not should_retry or time.monotonic() >= deadline_s:
            return result
        await asyncio.sleep(RETRY_INTERVAL_S)


async def _append(scope: Scope, chain: str, content: bytes) -> int:
    async with await attach_in_mesh(scope) as client:
        result = await _send_record(scope, client, chain, content)
    if scope.json:
        print_json([printed_row({**result, "chain": chain})])
    status = print_failure("append", chain, result)
    if status:
        return status
    if result["recorded"] == "local":
        print_notice(f"append {chain}: so far only {result['target']} has the record")
    if not scope.json:
        print_text(
            f"append {chain}: done at {result['target']}, {result['recorded']}, {elapsed(result['took_ms'])}"
        )
    return OK


@click.command(cls=QdCommand)
@click.argument("chain", metavar="CHAIN")
@scoped(
    "follow",
    "limit",
    follow="Keep printing new records.",
    limit="Print only the last N records. Default: 2048.",
)
def tail(scope: Scope, chain: str) -> None:
    """Print the newest records of CHAIN, oldest first. With --json: one object per line.

    CHAIN: a log that is replicated on several nodes. The spec defines it as [[chain]].

    \b
    Example:
      qd tail notes --follow
    """
    _check_chain_name(chain)
    run_async(_tail(scope, chain))


async def _tail(scope: Scope, chain: str) -> None:
    limit = RECORDS_SHOWN if scope.options["limit"] is None else scope.options["limit"]
    follow = scope.options["follow"]
    printed = SeenLines()

    @contextlib.asynccontextmanager
    async def connect() -> AsyncIterator[Client]:
        async with await attach_in_mesh(scope) as client:
            yield client

    async def rows(client: Client) -> AsyncGenerator[RecordFields]:
        printed.restart()
        async with contextlib.aclosing(client.tail(chain, limit, follow)) as records:
            async for row in records:
                record = RecordFields.decode(row)
                if printed.add(record.at_ms, str(record.op_id)):
                    yield record

    def show(row: RecordFields) -> None:
        if row.gone:
            print_notice(
                f"tail {chain}: older records were deleted; keep_bytes and keep_for in the spec set how much is kept"
            )
        if scope.json:
            print_json_line(row.data)
        else:
            print_text(record_lines(row))

    @retry_on_lost_link
    async def show_all() -> None:
        async with connect() as client, contextlib.aclosing(rows(client)) as records:
            async for row in records:
                show(row)

    if follow:
        async for row in reconnecting(connect, rows):
            show(row)
    else:
        await show_all()


def record_lines(row: RecordFields) -> str:
    """Formats a record: time, node, operator, then the text, with further lines below."""
    head = f"{printed_time(row.at_ms)}  {clean(row.node)}  {clean(row.by) or '–'}"
    if not row.verified:
        head += " (not verified)"
    if row.text is None:
        return f"{head}  base64 {clean(row.base64)}"
    lines = [clean(line.replace("\t", "    ")) for line in row.text.rstrip("\n").split("\n")]
    return "\n".join([f"{head}  {lines[0]}", *(f"    {line}" for line in lines[1:])])
