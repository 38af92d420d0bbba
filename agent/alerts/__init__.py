"""The alert pipeline: collect, evaluate, group, silence, track, route, deliver.

Each stage is a subpackage that imports only earlier stages and `records`. `wiring` runs the pipeline on the nodes
that `election` chooses. `docs/internals/architecture.md` describes the stages and their terms.
"""
