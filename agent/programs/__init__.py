"""The node loop and the daemons that it manages. Feeds events to the pure `reconciler`, and executes its actions."""
