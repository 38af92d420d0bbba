"""Remote execution on hosts: running commands, copying files, and serving the console over SSH."""
