"""Settings and an image for Podman and Docker on a test host.

A container within a container may neither raise limits nor make groups through systemd.
"""

import json

PODMAN_SETTINGS = """\
[containers]
pids_limit = 0
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
[engine]
cgroup_manager = "cgroupfs"
runtime = "runc"
"""
PODMAN_STORAGE = """\
[storage]
driver = "vfs"
runroot = "/run/containers/storage"
graphroot = "/var/lib/containers/storage"
"""
DOCKER_SETTINGS = {
    "storage-driver": "vfs",
    "iptables": False,
    "bridge": "none",
    "ip-forward": False,
    "default-ulimits": {"nofile": {"Name": "nofile", "Hard": 1024, "Soft": 1024}},
}
FILES = {
    "etc/containers/containers.conf": PODMAN_SETTINGS,
    "etc/containers/storage.conf": PODMAN_STORAGE,
    "etc/docker/daemon.json": json.dumps(DOCKER_SETTINGS),
}
IMAGE = """\
mkdir -p /tmp/image; cd /tmp/image
for file in /bin/sh /bin/sleep $(ldd /bin/sh /bin/sleep | grep -o '/[^ :]*'); do
  mkdir -p ".$(dirname "$file")"; cp -L "$file" ".$file"
done
tar c . | {engine} import - box
"""
"""Makes the image `box`, which has a shell."""
