"""Does real troubles and ordinary work to real hosts, and holds the messages on the phone against them.

`table.py` has the drills, `drill.py` runs and judges one, and `lab.py` gives each its own hosts.
"""
