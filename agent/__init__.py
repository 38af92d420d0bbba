"""The Quarterdeck agent: the process that monitors and operates one node of a mesh."""
