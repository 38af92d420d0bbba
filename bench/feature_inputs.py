"""The inputs of `bench.features`: any number of units, timers, ports, processes, containers, files and checks."""

import shlex

from tests.hosts.engines import IMAGE, PODMAN_SETTINGS, PODMAN_STORAGE
from tests.hosts.operator_machine import Operator

UNITS = """
cd /etc/systemd/system
for i in $(seq $N); do
  printf '[Service]\\nExecStart=/bin/sleep infinity\\nExecReload=/bin/true\\n' >shop-$i.service
  printf '[Unit]\\nStartLimitIntervalSec=0\\n[Install]\\nWantedBy=multi-user.target\\n' >>shop-$i.service
  printf '[Service]\\nType=oneshot\\nExecStart=/bin/true\\n' >backup-$i.service
  printf '[Timer]\\nOnCalendar=*-02-29 03:%02d\\n' $((i % 60)) >backup-$i.timer
  echo "$((i % 60)) 4 29 2 * root /bin/true" >/etc/cron.d/report-$i
done
systemctl daemon-reload
systemctl start $(seq -f shop-%g.service $N) $(seq -f backup-%g.timer $N)
"""
PORTS = """
systemctl stop listener || true
systemd-run --unit listener python3 -c "
import select, socket
servers = [socket.create_server(('', 20001 + i)) for i in range($N)]
while True:
    for server in select.select(servers, [], [])[0]:
        server.accept()[0].close()"
"""
PROCESSES = (
    "systemd-run --unit workers-$N sh -c 'for i in $(seq $0); do sleep infinity & done; wait' $((3 * N))"
)
FILES = """
for i in $(seq $N); do
  mkdir -p /srv/tree/site-$i/{1..10}
  (cd /srv/tree/site-$i && touch {1..10}/{1..50})
done
"""
UPGRADES = """
mkdir -p /srv/apt; cd /srv/apt; : >Packages
for i in $(seq $N); do
  fields="Package: lib-$i\\nArchitecture: all\\nMaintainer: bench\\nDescription: a library"
  printf "$fields\\nVersion: 2\\nFilename: lib-$i.deb\\nSize: 1\\n\\n" >>Packages
  [ -e /var/lib/dpkg/info/lib-$i.list ] && continue
  printf "$fields\\nVersion: 1\\nStatus: install ok installed\\n\\n" >>/var/lib/dpkg/status
  touch /var/lib/dpkg/info/lib-$i.list
done
echo 'deb [trusted=yes] copy:/srv/apt ./' >/etc/apt/sources.list
apt-get update
"""
CONTAINERS = f"""
echo {shlex.quote(PODMAN_SETTINGS)} >/etc/containers/containers.conf
echo {shlex.quote(PODMAN_STORAGE)} >/etc/containers/storage.conf
podman image exists box || ({IMAGE.format(engine="podman")})
systemctl start podman.socket
for i in $(seq $((1 + N / 20))); do
  podman run -d --replace --network none --stop-signal KILL --name box-$i box sleep infinity
done
"""
CHAIN = '[[chain]]\nname = "notes"\n'
CHECK = '[[check]]\nname = "site-{0}"\nurl = "http://web-1/?{0}"\n'


def add_inputs(operator: Operator, size: int) -> None:
    """Gives web-1 `size` of each kind of input, and the mesh as many checks, events and audit records."""
    script = "\n".join((UNITS, PORTS, PROCESSES, FILES, UPGRADES, CONTAINERS))
    operator.write("inputs.sh", f"set -e; N={size}\n{script}")
    operator.output("ssh root@web-1 bash <inputs.sh")
    operator.apply(CHAIN + "".join(CHECK.format(number) for number in range(1, size + 1)))
    operator.output(f"head -c {size * 50}K /dev/urandom >archive; seq {size} >records")
    operator.output(f"qd reload $(seq -f web-1/shop-%g {size})")
