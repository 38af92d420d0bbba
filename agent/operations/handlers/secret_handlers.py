"""Handles the ops that store and remove secrets and contacts.

The encrypted value is attached to the op, and is saved to disk before the record that refers to it is committed.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from agent.chain.admin.secrets import limit_problem
from agent.context.node_context import NodeContext
from agent.operations.handlers.op_handlers import Handler
from agent.operations.node_chains import NodeChains
from agent.operations.secret_sync import SecretSync
from agent.protocol.ops.message import Op
from agent.protocol.ops.secret_args import AddContact, SetSecret
from agent.secrets.envelope import digest_of, unseal
from agent.spec.secret_rights import lacks_secrets
from discovery.errors import Refused, RemoteError
from discovery.versions import secrets_withheld

type CheckContact = Callable[[AddContact, bytes], Awaitable[None]]
"""Takes a new contact and its URL. Raises Refused if this host can't send to it."""


@dataclass
class SecretHandlers:
    """Validates, stores and replicates the secrets and contacts that operators send to this node."""

    context: NodeContext
    chains: NodeChains
    sync: SecretSync
    check_contact: CheckContact

    def handlers(self) -> dict[str, Handler]:
        storing = Handler(self._replicate, self._check, self._store_value)
        return {
            "set_secret": storing,
            "add_contact": storing,
            "remove_secret": Handler(),
            "remove_contact": Handler(),
        }

    def _check(self, op: Op) -> None:
        node = self.context.name
        if not self.context.folder.secrets.holder:
            raise Refused("max_role", f"{node} doesn't receive secrets or contacts; use another host")
        state = self.chains.admin.state()
        if isinstance(op.args, SetSecret) and lacks_secrets(state.members, self.context.id):
            raise Refused("no_secrets", f"{node} was admitted with --no-secrets; use another host")
        # Check the limits now, before a test notification is sent to the contact.
        reason = limit_problem(op.args, state.secrets, state.contacts)
        if reason:
            raise Refused("too_many", reason)
        stored = state.contacts if isinstance(op.args, AddContact) else state.secrets
        excluded = self.sync.excluded_hosts()
        name = _args(op).name
        if excluded and name in stored:
            # Those hosts would drop the old value without getting the new one, and so stop notifying or lose a daemon.
            raise Refused("old_build", f"{name} can't be replaced yet: {secrets_withheld(*excluded)}")
        if isinstance(op.args, AddContact) and op.args.ping_ms is not None:
            for alert in self.chains.spec.alert:
                if op.args.name in (alert.to or ()):
                    reason = f"alert {alert.name} has {op.args.name} in `to`, and a --ping contact gets no notifications"
                    raise Refused("in_use", f"{reason}; choose another name")

    async def _store_value(self, op: Op, content: bytes | None) -> None:
        """Verifies the op's encrypted value and saves it. Raises Refused if it is invalid or can't be saved."""
        args = _args(op)
        context = self.context
        if content is None or digest_of(content) != args.sha256:
            raise Refused("malformed", "the value differs from the one that was signed")

        try:
            value = unseal(content, context.identity)
        except RemoteError as error:
            raise Refused("malformed", str(error)) from error
        if not value or b"\0" in value:
            raise Refused("malformed", "the value is empty or contains a NUL byte")
        if isinstance(args, AddContact):
            await self.check_contact(args, value)

        try:
            context.folder.secrets.put(content)
            await context.folder.secrets.wait_until_saved()
        except OSError as error:
            raise Refused(
                "disk", f"{context.name} can't store it: {error.strerror}; check its disk"
            ) from error

    async def _replicate(self, op: Op, by: str) -> str | None:
        notes = []
        if not await self.sync.spread(_args(op).sha256):
            notes.append(
                f"only {self.context.name} has it so far; the other hosts fetch it once they are reachable"
            )
        excluded = self.sync.excluded_hosts()
        if excluded:
            notes.append(secrets_withheld(*excluded))
        return "; ".join(notes) or None


def _args(op: Op) -> SetSecret | AddContact:
    return op.args if isinstance(op.args, AddContact) else op.args_as(SetSecret)
