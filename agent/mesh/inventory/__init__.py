"""The known nodes of a mesh and their hosts. Nodes that are away stay listed until they return or are
forgotten."""
