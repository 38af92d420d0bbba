"""Thin helpers around the operating system: files, clocks, addresses and text encodings."""
