"""Edits to the text of a spec, and previews of what a new spec changes."""
