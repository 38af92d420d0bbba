"""Values that no spec or log may hold: the secrets of programs, and the URLs of contacts."""
