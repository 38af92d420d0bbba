"""Notices that a node has lost its spec, contacts or secrets, and keeps using what is left of them.

The node lists in its journal what it holds. An item that later vanishes from the admin state was removed on purpose if
the record that created it is still stored, and was otherwise lost. A loss is reported until the item is back, or
`qd ack data-loss`.
"""

import hashlib
from collections.abc import Callable, Mapping

import msgspec

from agent.chain.admin.admin_state import AdminState, Spec
from agent.chain.admin.secrets import Contact, Secret
from agent.chain.hlc import FUTURE_MAX_MS
from agent.chain.replication.feed_server import ADMIN
from agent.chain.replication.feed_store import FeedStore
from agent.context.node_context import NodeContext
from agent.operations.restore import SpecBackup
from agent.protocol.lists.defects import DATA_LOSS, DATA_LOSS_ACK
from agent.spec.spec_file import FleetSpec
from discovery.identity import id_text
from discovery.wording import some_names
lazy from agent.protocol.saved_specs import saved_spec_name

HOLDINGS_FACT = "admin holdings"


class LostSpec(msgspec.Struct, frozen=True):
    sha256: str
    entries: frozenset[str]
    """Its checks and daemons, such as `check shop`."""
    outdated: str | None
    """Op id of the earlier spec that the damaged admin chain still had, if any."""
    is_accepted: bool = False


class Holdings(msgspec.Struct, omit_defaults=True):
    """The secrets, contacts and spec that a node has or has lost, as recorded in its journal."""

    secrets: dict[str, Secret] = {}
    contacts: dict[str, Contact] = {}
    spec: LostSpec | None = None
    orphans: set[str] = set()
    """Digests of the lost values that are no longer reported. Their files stay, in case their records return."""
    accepted_files: set[str] = set()
    """Names of the lost stored files that are no longer reported."""
    is_unknown: bool = False
    """True if the journal was lost together with the admin chain, so that the lost items have no names."""


class DataLoss:
    """Detects that a node has lost its spec, contacts or secrets. Call `begin` once, and `update` at each admin change."""

    def __init__(self, context: NodeContext, store: FeedStore) -> None:
        self.lost_files: Callable[[], set[str]] = set
        """Returns the names of the stored files without an intact copy."""
        self._context = context
        self._store = store
        self._backup = SpecBackup(context.journal)
        self._values = context.folder.secrets
        self._holdings = Holdings()
        self._state = AdminState()
        self._handled_ack_ms: int | None = None
        self._was_lost = False
        self._searches: dict[str, bool] = {}
        self._searched_version: object = None

    def begin(self, state: AdminState) -> None:
        """Detects what was lost since the agent last ran."""
        journal = self._context.journal
        stored: Holdings | None = journal.get(HOLDINGS_FACT, kind=Holdings)
        self._holdings = holdings = stored or Holdings()
        ack = state.acks.get(DATA_LOSS_ACK)
        self._handled_ack_ms = ack.at_ms if ack else None
        if stored is None and self._store.problems:
            holdings.orphans = self._values.stored_digests()
            holdings.is_unknown = not self._store.feeds(ADMIN)

        text = self._backup.text()
        if text is None:
            return
        sha256 = hashlib.sha256(text.encode()).hexdigest()
        is_known = holdings.spec is not None and holdings.spec.sha256 == sha256
        if not is_known and not self._is_recorded(sha256):
            entries = _entries(self._backup.load() or FleetSpec())
            holdings.spec = LostSpec(sha256, entries, state.spec.op_id if state.spec else None)

    def update(self, state: AdminState, spec: FleetSpec | None) -> AdminState:
        """Returns `state` with the lost contacts and secrets added, so that they keep working.

        `spec` is the text of the spec that `state` refers to, or None if that spec isn't active yet.
        """
        if state.is_locked_out(id_text(self._context.id)):  # a removed node keeps nothing
            self._holdings = Holdings()
            state = msgspec.structs.replace(state, secrets={}, contacts={})
        self._state = state
        holdings = self._holdings
        holdings.secrets = self._still_held(holdings.secrets, state.secrets)
        holdings.contacts = self._still_held(holdings.contacts, state.contacts)
        if holdings.spec is not None and self._is_restored(holdings.spec, spec):
            holdings.spec = None
        if state.spec is not None:
            holdings.is_unknown = False
        self._handle_ack()

        items = (*state.secrets.values(), *state.contacts.values())
        without_value = {item.sha256 for item in items if not self._values.has(item)}
        holdings.orphans = {
            each for each in holdings.orphans if each in without_value or not self._is_recorded(each)
        }
        self._values.retained = holdings.orphans
        self._context.journal.set(HOLDINGS_FACT, msgspec.to_builtins(holdings, order="deterministic"))

        is_lost = bool(self._losses(is_alone=False))
        if self._was_lost and not is_lost and self._store.problems:
            self._dismiss_damage()
        self._was_lost = is_lost
        if not is_lost:
            return state
        return msgspec.structs.replace(
            state, secrets=state.secrets | holdings.secrets, contacts=state.contacts | holdings.contacts
        )

    def lacks_spec(self, chain_spec: Spec | None) -> bool:
        """Returns True if the admin log has lost the active spec, so that its latest spec, `chain_spec`, is outdated."""
        lost = self._holdings.spec
        return lost is not None and lost.outdated == (chain_spec.op_id if chain_spec else None)

    def kept_spec(self) -> bytes | None:
        """Returns this node's backup of the spec if the admin log has lost it. Edits start from it, and so restore it."""
        text = self._backup.text()
        return text.encode() if text is not None and self.lacks_spec(self._state.spec) else None

    @property
    def is_unknown(self) -> bool:
        """True if the journal and the admin log were both lost, so that the node can't tell whether it had a spec."""
        return self._holdings.is_unknown

    def problems(self, *, is_alone: bool) -> list[str]:
        """Returns what was lost and how to restore it."""
        losses = self._losses(is_alone=is_alone)
        return [*losses, f"or accept the loss with `qd ack {DATA_LOSS}`"] if losses else []

    def _still_held[S: Secret](self, held: Mapping[str, S], current: Mapping[str, S]) -> dict[str, S]:
        """Returns the secrets or contacts to track: `current` ones stored here, and `held` ones that nobody removed."""
        if not self._values.holder:
            return {}
        kept = {
            name: item
            for name, item in held.items()
            if current.get(name) == item or not self._is_recorded(item.sha256)
        }
        return kept | {name: item for name, item in current.items() if self._values.has(item)}

    def _is_restored(self, lost: LostSpec, active: FleetSpec | None) -> bool:
        if self._is_recorded(lost.sha256):
            return True
        if active is None or self.lacks_spec(self._state.spec):
            return False
        return lost.is_accepted or lost.entries <= _entries(active)

    def _handle_ack(self) -> None:
        ack = self._state.acks.get(DATA_LOSS_ACK)
        if ack is None or ack.at_ms == self._handled_ack_ms:
            return
        self._handled_ack_ms = ack.at_ms
        if ack.at_ms < self._context.start_ms - FUTURE_MAX_MS:
            return  # an old record, which a peer has just restored

        holdings = self._holdings
        holdings.orphans |= self._values.missing_digests()
        for name in self._lost_names(holdings.secrets, self._state.secrets):
            holdings.orphans.add(holdings.secrets.pop(name).sha256)
        for name in self._lost_names(holdings.contacts, self._state.contacts):
            holdings.orphans.add(holdings.contacts.pop(name).sha256)
        if holdings.spec is not None:
            holdings.spec = msgspec.structs.replace(holdings.spec, is_accepted=True)
        holdings.accepted_files = self.lost_files()
        holdings.is_unknown = False
        self._dismiss_damage()

    def _dismiss_damage(self) -> None:
        """Stops reporting damaged files as a current problem. They stay in `qd failures`."""
        self._store.problems[:] = self._store.unsupported.values()
        self._context.journal.problems.clear()

    def _lost_names[S: Secret](
        self, held: Mapping[str, S], current: Mapping[str, S], is_alone: bool = False
    ) -> list[str]:
        """Returns the names of the secrets or contacts whose entry in the admin log, or whose value, was lost.

        A value that this node never had doesn't count, because another host will send it, unless the node `is_alone`.
        """
        missing = self._values.missing_digests() - self._holdings.orphans
        without_record = {name for name, item in held.items() if current.get(name) != item}
        without_value = {
            name for name, item in (current if is_alone else held).items() if item.sha256 in missing
        }
        return sorted(without_record | without_value)

    def _losses(self, *, is_alone: bool) -> list[str]:
        holdings = self._holdings
        losses = []
        if holdings.is_unknown:
            restore = f"`{self._apply_command('')}`, `qd contacts add` and `qd secrets set`"
            losses.append(f"any checks, contacts and secrets (restore them with {restore})")
        elif holdings.spec is not None and not holdings.spec.is_accepted:
            # A later spec has taken the name of the saved copy.
            version = "" if self.lacks_spec(self._state.spec) else holdings.spec.sha256
            entries = f" with {some_names(sorted(holdings.spec.entries))}" if holdings.spec.entries else ""
            losses.append(f"the spec{entries} (restore it with `{self._apply_command(version)}`)")
        if names := self._lost_names(holdings.contacts, self._state.contacts, is_alone):
            losses.append(f"contact {some_names(names)} (`qd contacts add {names[0]} URL`)")
        if names := self._lost_names(holdings.secrets, self._state.secrets, is_alone):
            losses.append(f"secret {some_names(names)} (`qd secrets set {names[0]}`)")
        if names := sorted(self.lost_files() - holdings.accepted_files):
            losses.append(f"stored file {some_names(names)} (`qd put FILE`)")
        return losses

    def _apply_command(self, sha256: str) -> str:
        """Returns the `qd apply` command that restores a saved spec, from this host or else the operator's machine."""
        name = saved_spec_name(self._context.mesh, sha256)
        local = self._context.home.config / name
        return f"qd apply {local if local.exists() else f'~/.config/quarterdeck/{name}'}"

    def _is_recorded(self, sha256: str) -> bool:
        """Returns True if the admin log still has the signed command that stored the secret or spec with this hash."""
        version = self._store.feeds_by_writer(ADMIN)
        if version is not self._searched_version:
            self._searched_version = version
            self._searches = {}
        if sha256 not in self._searches:
            self._searches[sha256] = any(self._store.records(ADMIN, containing=sha256.encode()))
        return self._searches[sha256]


def _entries(spec: FleetSpec) -> frozenset[str]:
    checks = [f"check {check.name}" for check in spec.check]
    return frozenset([*checks, *(f"daemon {daemon.name}" for daemon in spec.daemon)])
