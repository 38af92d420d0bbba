"""Prepares, signs and sends operations, and waits for their results."""
