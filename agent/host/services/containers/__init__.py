"""Docker and Podman containers: the API client, container state and control, Compose and Swarm."""
