"""This mesh among others: the lease on its summary, the directory of other meshes, and the backbone between them."""
