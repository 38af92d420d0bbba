"""A web service with two copies, and a visitor who needs an answer from one of them all the time."""

import contextlib
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence

from tests.hosts.nspawn_hosts import NspawnHost

WEB_SPEC = """\
[[daemon]]
name = "web"
command = ["python3", "-m", "http.server", "8099", "--directory", "/usr/share"]
on = "kind=compute"
count = 2
health = { tcp = "127.0.0.1:8099" }
"""
VISITOR = """
import http.client, json, sys, time
hosts, asked, failed = sys.argv[1:], 0, 0
def answers(host):
    try:
        link = http.client.HTTPConnection(host, 8099, timeout=2)
        link.request("GET", "/")
        return link.getresponse().status == 200
    except OSError:
        return False
while True:
    found = next((host for host in 2 * hosts if answers(host)), None)
    asked, failed = asked + 1, failed + (found is None)
    if found is not None:  # stay with the host that answers, as a load balancer does
        hosts.sort(key=lambda host: host != found)
    print(json.dumps([asked, failed]), flush=True)
    time.sleep(0.1)
"""


@contextlib.contextmanager
def steady_requests(hosts: Sequence[NspawnHost]) -> Iterator[None]:
    """Asks ten times a second. Fails at the end if no copy has answered at some moment."""
    with tempfile.TemporaryFile("w+") as counts:
        words = hosts[0].network.inside(sys.executable, "-c", VISITOR, *(host.addr for host in hosts))
        with subprocess.Popen(words, stdout=counts) as visitor:
            try:
                yield
            finally:
                visitor.terminate()
        counts.seek(0)
        asked, failed = json.loads(counts.readlines()[-1])
    assert failed == 0 and asked > 50
