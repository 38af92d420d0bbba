"""Creation of a mesh, admission of further hosts, and rotation of keys."""
