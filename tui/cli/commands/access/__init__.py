"""Commands that admit and remove hosts, operators and keys."""
