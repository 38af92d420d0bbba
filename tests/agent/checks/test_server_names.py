"""Tests reading virtual hosts from the configuration of web servers, and the checks that they get."""

import asyncio
import os
import subprocess
import sys
import tempfile

import pytest

from agent.checks import site_trial
from agent.checks.server_names import ConfigFiles, find_sites
from agent.checks.site_trial import UNREADABLE, Site, WebServer, checked_sites, read_sites, sites_at, try_site
from agent.host.services.listeners import Listener
from agent.spec.parser import read_spec
from tests.agent.mesh.network.probe.test_tls import issue, served, server_with
from tests.needs import needs
from tui.model.spec.check_entries import spec_text
from tui.model.spec.suggested_checks import suggested_entries

NGINX = """# server { server_name old.test; }
upstream app { server 127.0.0.1:9000; }
server { listen [::]:443 ssl; listen 443; server_name Shop.test "www.shop.test";
  location ~ "^/a{2};#" { return 200 ${uri}x; } }
server { server_name wiki.test; listen 443; }
server { server_name .plain.test; }
"""
APACHE = """ServerName global.test
<VirtualHost *:443>
  ServerName https://shop.test:443
  ServerAlias \\
     www.shop.test wiki.test
  SSLEngine On
</VirtualHost>
<VirtualHost *:80>
  #ServerName old.test
  ServerName plain.test
</VirtualHost>
"""
CADDY = """{
  admin off
}
(common) {
  encode gzip
}
shop.test, www.shop.test,
wiki.test:443 {
  import common
  reverse_proxy app:9000 {
    header_up Host {host}
  }
}
http://plain.test {
}
"""


def write(root, path, text):
    file = root / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("kind", "main", "include", "text"),
    [
        ("nginx", "etc/nginx/nginx.conf", "http { include sites/*; }", NGINX),
        ("apache", "etc/apache2/apache2.conf", "IncludeOptional sites/*.conf", APACHE),
        ("caddy", "etc/caddy/Caddyfile", "import /etc/caddy/sites/*", CADDY),
    ],
    ids=["nginx", "apache", "caddy"],
)
def test_sites_are_found_through_includes_and_links_within_the_root(
    tmp_path, kind, main, include, text, line_end
):
    enabled = write(tmp_path, main, include).parent / "sites"
    write(tmp_path, "srv/all", text.replace("\n", line_end))
    enabled.mkdir()
    (enabled / "all.conf").symlink_to("/../srv/all")
    (enabled / "gone.conf").symlink_to("/missing")
    os.mkfifo(enabled / "pipe.conf")
    secure = [Site(name, 443, True) for name in ("shop.test", "www.shop.test", "wiki.test")]
    assert find_sites(kind, [], ConfigFiles(tmp_path)) == [*secure, Site("plain.test", 80, False)]


@pytest.mark.real_time
def test_configuration_of_a_running_server_is_read_and_a_cycle_is_unknown(tmp_path, monkeypatch):
    monkeypatch.setattr(site_trial, "READ_TIMEOUT_S", 100)
    main = write(tmp_path, "own.conf", "shop.test\nreverse_proxy app:80")
    command = [sys.executable, "-c", "import sys; print(flush=True); sys.stdin.read()", "--config", main]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        server = WebServer("caddy", process.pid)
        assert asyncio.run(read_sites(server)) == [Site("shop.test", 443, True)]
        main.write_text("import own.conf")
        assert asyncio.run(read_sites(server)) is None


def test_patterns_and_unreadable_names_become_notes():
    listener = Listener("proxy", 8080, ("::",), frozenset({"nginx"}), inner_port=80)
    sites = [Site(name, 80, False) for name in ("shop.test", "_", "*.apps.test", "192.0.2.1")]
    exact, note = sites_at(listener, [*sites, Site("other.test", 8080, False)])
    assert exact == sites[:1] and "*.apps.test" in note
    assert sites_at(listener, None) == ([], UNREADABLE)
    assert sites_at(listener._replace(programs=frozenset({"sshd"})), None) == ([], "")


@pytest.mark.parametrize("status", [200, 502])
def test_site_is_requested_by_its_name_and_covered_by_its_check(tmp_path, monkeypatch, status):
    monkeypatch.setattr(site_trial, "RESPONSE_TIMEOUT_S", 100)
    names = []
    context = server_with(tmp_path, issue("shop"))
    context.sni_callback = lambda socket, name, context: names.append(name)

    async def run():
        async with served(f"HTTP/1.1 {status} X\r\n\r\n".encode(), context) as port:
            return await try_site(
                Listener("nginx.service", port, ("127.0.0.1",)), Site("shop.test", port, True)
            )

    suggestion = asyncio.run(run())
    text = spec_text(suggested_entries([suggestion], ()))
    assert names == ["shop.test"] and 'tls_name = "shop.test"' in text
    if status == 200:
        assert checked_sites(read_spec(text).check) == {("shop.test", suggestion.port)}
    else:
        assert "Commented out: shop.test is down (502" in text


@pytest.mark.real_time
@needs(root=True)
def test_file_that_the_server_may_not_read_is_not_disclosed(monkeypatch):
    monkeypatch.setattr(site_trial, "READ_TIMEOUT_S", 100)
    with tempfile.NamedTemporaryFile(dir="/tmp", buffering=0) as private:
        private.write(b"shop.test")
        command = ["/bin/sh", "-c", "echo; read line", "--config", private.name]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, user=65534, group=65534, extra_groups=[4242], **pipes) as process:
            process.stdout.readline()
            server = WebServer("caddy", process.pid)
            os.fchmod(private.fileno(), 0o640)
            assert asyncio.run(read_sites(server)) is None
            os.fchown(private.fileno(), 0, 4242)
            assert asyncio.run(read_sites(server)) == [Site("shop.test", 443, True)]
