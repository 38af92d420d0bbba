"""The admin chain: the mesh's replicated log of signed ops, from which the desired state and the audit log derive."""
