"""The page of one host, as text for `qd node` and as panels for the console. Pure.

Both forms take their rows from `selection` and their wording from `facts`. `node_page` and the `*_sections` modules lay
out the text. `panels`, `problems` and `details` lay out the panels.
"""
