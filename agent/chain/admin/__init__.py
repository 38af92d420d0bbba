"""The mesh's admin chain: signed operations, folded into the desired state, and the audit."""
