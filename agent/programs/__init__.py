"""The node's event loop and the programs that it runs: it feeds the pure `reconciler` and carries out its actions."""
