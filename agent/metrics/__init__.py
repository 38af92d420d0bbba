"""Metrics in Prometheus' formats. Nothing is loaded or collected before the first request."""
