"""Checks of addresses and of scheduled jobs.

Hosts probe, and send their news to the three keepers of the mesh. Each keeper judges, and keeps the history by itself.
"""
