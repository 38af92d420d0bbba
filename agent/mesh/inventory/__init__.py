"""The inventory of a mesh's nodes and their hosts. An absent node stays listed until an operator forgets it."""
