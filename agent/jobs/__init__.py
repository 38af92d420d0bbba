"""Jobs: work that hosts do one batch after the other. The mesh carries it on without the operator's machine."""
