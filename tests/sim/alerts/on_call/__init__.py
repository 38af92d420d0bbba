"""Days on call, in which things break while operators change everything that they can change.

`scene` holds the truth, `steps` and `specs` change it, `mesh` runs the agents' alert pipeline on it, and `manual` says which
notifications must and may arrive. `history` plays one seed.
"""
