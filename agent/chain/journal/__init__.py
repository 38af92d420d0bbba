"""A node's journal: its own chain of records, a key-value store, its accepted ops, and summaries of the records."""
