"""Runs commands in forks of a background process, which has imported their code and holds their connections.

1. `launcher` is the program `qd`. It connects to the background process, and starts one if there is none.
   A first command runs in the launcher itself if the background process can start on another CPU meanwhile.
2. `server` is the background process. It forks for each launcher, before it has read anything from that launcher.
3. `fork` takes over the launcher's arguments, environment and standard streams, and runs the command.
"""
