"""The RPC methods that a node serves to other nodes, consoles and `qd` commands.

Many come in pairs: a client calls `NAME` on one node, which calls `own_NAME` on the other nodes and merges their
responses.
"""
