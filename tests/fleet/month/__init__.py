"""A month in the life of five hosts, for `tests/fleet/test_month_soak.py`."""
