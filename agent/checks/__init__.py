"""Uptime checks of URLs, command checks, and heartbeats of scheduled jobs.

A few hosts (the probers) probe each URL. Every selected host runs a command. Jobs report their runs to any host.
All results go to the three aggregators of the mesh. Each aggregator independently computes the state of every check
(its verdict), and stores the history."""
