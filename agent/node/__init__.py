"""Creates, connects, starts and stops the components of a running node."""
