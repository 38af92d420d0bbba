"""Context that each part of a running node gets: its settings, its folder with key and journal, and its topics."""
