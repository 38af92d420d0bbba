"""One running node: its parts, made and started in order, and the methods that it serves."""

import discovery.trimmed_msgspec  # noqa: F401  (before anything that imports msgspec)
