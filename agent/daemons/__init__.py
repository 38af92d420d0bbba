"""The SDK for daemons in Python, and the code that runs in their processes."""
