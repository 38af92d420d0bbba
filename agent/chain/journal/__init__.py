"""The journal of one node: its file, the facts and ops in it, and the summaries that are computed from its
records."""
