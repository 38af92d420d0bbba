"""Replicated feeds: their storage, the calls between members, and the choice of the nodes that hold each chain."""
