"""File systems of this host: which there are, how full each is and will be, and what fills it."""
