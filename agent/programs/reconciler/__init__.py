"""The pure core of the node loop: folds events into state, and derives actions and snapshots from that state."""
