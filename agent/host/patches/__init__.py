"""Entry points for the child processes of `agent.patches`.

These modules must keep their names: an older agent that is still running after an upgrade starts them by name.
"""
