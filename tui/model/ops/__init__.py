"""Forecasts, plans, progress and output of operations."""
