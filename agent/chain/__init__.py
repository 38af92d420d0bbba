"""Append-only, hash-linked, signed logs (chains) of each node's actions, which other nodes can verify."""

from agent.chain.journal.journal import Handover, Journal, OpEntry
from agent.chain.journal.journal_tables import Damage, Report
from agent.chain.record import Dispatched, Disposition, EmptyRecord, Failed, Gated, Record, UnsupportedVersion

__all__ = [
    "Damage",
    "Dispatched",
    "Disposition",
    "EmptyRecord",
    "Failed",
    "Gated",
    "Handover",
    "Journal",
    "OpEntry",
    "Record",
    "Report",
    "UnsupportedVersion",
]
