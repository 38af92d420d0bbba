"""The rows, columns and filters that the console, `qd view` and alerts share. This package performs no I/O.

Terms used throughout: a *view* is a named table, such as `fleet` or `disks`. A *locator* is a line that names a
view, filters it and sorts it. A *role* is a colour name of the theme. A *fact* is a named condition of the rows
that enables an optional column. `cells` is a width in terminal cells, and `now` is local monotonic time in seconds.
"""
