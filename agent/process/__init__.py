"""Process of an agent: its start, signals, tasks and end, its home on disk, and its calls to the operating system."""
