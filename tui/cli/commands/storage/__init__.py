"""Commands that store files and records in the mesh."""
