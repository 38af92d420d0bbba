"""Updates and rolls back the images of Compose services and Quadlets on this host.

The agent imports only `plan`. The other modules block, and run in the process that `main` starts. Each step can be
interrupted at any point, and repeating the step finishes its work.
"""
