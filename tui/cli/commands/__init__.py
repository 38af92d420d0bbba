"""The commands of `qd`, grouped by subject. `tui.cli.program` imports a command's module when the command runs."""
