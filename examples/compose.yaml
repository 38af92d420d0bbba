# The read-only agent in a container. Build the image with `make image`; see docs/guides/container.md.
#   QD_INVITATION=TOKEN docker compose up -d
name: quarterdeck

services:
  agent:
    image: localhost/quarterdeck
    container_name: quarterdeck
    restart: unless-stopped
    environment:
      QD_INVITATION: ${QD_INVITATION:-} # from `qd invite`; only the first start needs it
    volumes:
      - /:/host:ro,rslave
      - /run:/host/run:rslave # writable, so that the engine can create the two mount points below
      - data:/host/run/quarterdeck-container/data
      # Shows the host's containers. Access to this socket is equivalent to root access to the host.
      - /var/run/docker.sock:/host/run/quarterdeck-container/docker.sock
    network_mode: host
    pid: host
    cgroup: host
    # Only the entry point has these capabilities. The agent runs as an ordinary user, without any.
    cap_drop: [ALL]
    cap_add: [CHOWN, SETGID, SETUID, SYS_CHROOT]
    # The engines' default profiles hide the host's units, processes and files.
    security_opt: [apparmor=unconfined, label=disable]

volumes:
  data:
