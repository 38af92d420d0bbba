"""Runs commands in forks of a background process, which has imported their code and holds their connections.

1. `launcher` is the program `qd`. It connects to the background process. If there is none, it runs the command itself,
   and starts one afterwards.
2. `server` is the background process. It forks for each launcher, before it has read anything from that launcher.
3. `fork` takes over the launcher's arguments, environment and standard streams, and runs the command.
"""
