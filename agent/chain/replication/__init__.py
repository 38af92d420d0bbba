"""Replication of chains: storage, the RPC methods between members, and replica placement."""
