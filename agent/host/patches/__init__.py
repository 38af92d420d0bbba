"""Entry points of `agent.patches` in short-lived processes. Agents start them by name, also older ones that still run
after their files were replaced, so these names stay."""
