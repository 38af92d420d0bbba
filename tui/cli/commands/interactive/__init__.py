"""Commands that open a console: `qd console`, `qd --plain` and `qd demo`."""
