"""Process-level infrastructure: startup, signals, background tasks, shutdown, directories and system calls."""
