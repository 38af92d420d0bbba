"""Commands that show the state and history of the fleet."""
