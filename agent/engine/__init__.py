"""Engine of a node: runs the pure reconciler (`agent.core.reconciler`), feeds it with events and carries out its actions."""
