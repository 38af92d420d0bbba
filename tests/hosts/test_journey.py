"""Follows README and manual from the first `qd deploy` to `qd undeploy`, with the commands as they are printed.

Each test is one step, and continues with the hosts of the one before. A new feature adds its step above the last three, and
leaves the hosts in service. `User.types` takes only lines that a page has, so the manual can't change unnoticed.
"""

import re
import sqlite3
from contextlib import closing

import pytest

from tests.hosts.manual_user import User
from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import Receivers
from tests.hosts.repositories import AptRepository
from tests.manual import README, block_with, printed_lines
from tests.needs import needs
from tests.tui.cli.commands.alerting.test_import_checks import SCHEMA
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200), needs("tmux")]

HOSTS = ("web-1", "web-2", "db-1")
STATE, TOPIC = "/var/lib/quarterdeck/state", "lab-7f3k"
RUNS_UPLOADED_BYTECODE = "from agent.node.node import Node; assert Node.run.__annotate__ is None"
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


@pytest.fixture(scope="module")
def hosts(operator: Operator) -> list[NspawnHost]:
    return operator.network.up(*HOSTS)


@pytest.fixture(scope="module")
def user(operator: Operator, hosts: list[NspawnHost]) -> User:
    return User(operator)


@pytest.fixture(scope="module")
def receivers(operator: Operator, hosts: list[NspawnHost]) -> Receivers:
    return Receivers(operator.machine, hosts).install()


def healthy_on(operator: Operator) -> list[str]:
    """Returns the nodes on which a daemon is healthy."""
    return [row["node"] for row in operator.ask("daemons") if row["health"] == "healthy"]


def test_first_deploy_brings_agents_on_a_python_of_their_own(user: User, operator: Operator) -> None:
    user.types("qd deploy root@web-1 root@web-2 root@db-1 --mesh lab")
    table = user.types("qd nodes")
    wait_until(
        lambda: "3 hosts: all healthy" in user.types("qd status", "|| true"), "a status without problems"
    )
    assert set(operator.states()) == set(HOSTS) and operator.left_running() == ""
    for name in HOSTS:
        assert name in table and operator.python_of(name)["bundled"]
    user.types("qd deploy root@web-1 root@web-2 --mesh lab --tag zone=a")
    assert {row["name"] for row in operator.ask("nodes") if row["tags"] == {"zone": "a"}} == {
        "web-1",
        "web-2",
    }


def test_agents_run_the_uploaded_bytecode(hosts: list[NspawnHost]) -> None:
    for host in hosts:
        assert host.output(f"/opt/quarterdeck/current/bin/python3 -c '{RUNS_UPLOADED_BYTECODE}'") == ""
        own_packages = "/opt/quarterdeck/current/lib/*/site-packages/{agent,discovery,tui}"
        assert host.output(f"find {own_packages} -name '*.pyc' -newermt 2000-01-02") == ""


def test_console_shows_all_hosts(user: User, operator: Operator) -> None:
    with user.opens("qd") as console:
        console.shows(*HOSTS)
        wait_until(
            lambda: "console" in {row["kind"] for row in operator.ask("nodes", "--via", "web-1")},
            "the console has joined as a node",
        )
        console.keys("q")
        console.shows("LEFT 0")


def test_phone_gets_a_test_and_becomes_a_contact(
    user: User, operator: Operator, receivers: Receivers
) -> None:
    assert "no contact would be notified" in user.types("qd doctor")
    refused = operator.qd("contacts", "add", "phone", f"ntfys://ntfy.sh/{TOPIC}")
    assert refused.returncode == 1 and "certificate is not trusted" in refused.stderr
    receivers.install_certificate()
    user.types("qd contacts add phone ntfys://ntfy.sh/TOPIC", TOPIC=TOPIC)
    message = receivers.on_phone(TOPIC)[0]
    assert message["title"].startswith("test from Quarterdeck") and "Nothing is wrong" in message["message"]
    assert "phone" in user.types("qd contacts")


def test_mail_goes_out_with_starttls_and_a_login(
    user: User, operator: Operator, receivers: Receivers
) -> None:
    url = "mailtos://ops:{}@smtp.example.org?from=qd@example.org&to=you@example.org"
    for password, why in (("pa/ss@7f3k", "%2F for /"), ("wrong", "refused the login")):
        refused = operator.qd("contacts", "add", "mail", url.format(password))
        assert refused.returncode == 1 and why in refused.stderr and password not in refused.stderr
    operator.output(f"echo '{url.format('pa%2Fss%407f3k')}' | qd contacts add mail -")
    assert user.types("qd contacts test").count("sent a test") == 2
    assert [mail["HTML"] for mail in receivers.mails() if "Nothing is wrong" in mail["Text"]] == ["", ""]
    user.types("qd contacts remove NAME", NAME="mail")


def test_secret_is_typed_unseen_and_stands_in_no_file(user: User, hosts: list[NspawnHost]) -> None:
    with user.opens("qd secrets set db") as terminal:
        terminal.shows("value:")
        terminal.keys("hunter2-7f3k", "Enter")
        assert "hunter2" not in terminal.shows("stored in mesh lab")
    assert "db" in user.types("qd secrets")
    for host in hosts:
        wait_until(
            lambda host=host: host.output(f"ls {STATE}/*/*/secrets | wc -l") == "2\n",
            "it has both values",
            60,
        )
        assert host.ssh(f"grep -rlaD skip 7f3k {STATE} /var/log /run/log").stdout == ""


def test_failed_unit_reaches_the_phone_with_its_cause(
    user: User, operator: Operator, hosts: list[NspawnHost], receivers: Receivers
) -> None:
    operator.write("fleet.toml", '[[alert]]\nname = "service failed"\nfor = "1s"\n')
    user.types("qd apply fleet.toml")
    assert 'when = "daemons failing:yes"\nfor = "1s"\nto = ["phone"]' in user.types("qd alerts --rules")
    for name in ("run-noisy", "shop"):
        hosts[1].output(f"systemd-run --unit {name} sh -c 'echo error: no database; sleep 0.2; exit 3'")

    def alerts() -> list[dict[str, str]]:
        return [each for each in receivers.on_phone(TOPIC) if not each["title"].startswith("test")]

    (message,) = wait_until(alerts, "the phone has the alert", 90)
    assert message["title"] == "service failed: shop.service on web-2"
    assert "exit status 3" in message["message"] and "qd logs web-2/shop.service" in message["message"]
    wait_until(
        lambda: re.search(r"phone +sent", user.types("qd alerts show ID", ID="shop")), "it is explained", 30
    )
    hosts[1].output("systemctl reset-failed")


def test_full_disk_reaches_the_phone_with_what_fills_it(
    user: User, operator: Operator, hosts: list[NspawnHost], receivers: Receivers
) -> None:
    rule = '[[alert]]\nname = "disk full"\nwhen = "disks mount=/mnt state:full"\nfor = "1s"\n'
    operator.write("fleet.toml", rule)
    user.types("qd apply fleet.toml")
    hosts[0].output(
        "mount -t tmpfs -o size=10m data /mnt && mkdir /mnt/logs && fallocate -l 9500k /mnt/logs/a"
    )
    wait_until(
        lambda: re.search(r"web-1 +/mnt +full +93%", user.types("qd disks")), "the disk is listed as full"
    )
    assert "/var/lib/" in user.types("qd du web-1:/var")
    (message,) = wait_until(
        lambda: [each for each in receivers.on_phone(TOPIC) if each["title"] == "disk full: /mnt on web-1"],
        "the phone has the alert",
        90,
    )
    assert "740K of 10M free" in message["message"] and "Largest: /mnt/logs 9M" in message["message"]
    hosts[0].output("umount /mnt")


def test_hardware_and_a_past_minute_can_be_asked_for(user: User) -> None:
    assert user.types("qd hardware web-1 --refresh")
    wait_until(lambda: ".service" in user.types("qd top web-1 --at 30s"), "a minute is recorded", 150)


def test_command_runs_on_all_hosts(user: User) -> None:
    assert user.types("qd run all -- uptime").count("load average") >= len(HOSTS)
    with user.opens("qd ssh web-1") as shell:
        shell.shows("root@web-1:")
        shell.keys("exit", "Enter")
        shell.shows("LEFT 0")


def test_service_is_restarted_and_its_log_is_followed(user: User, hosts: list[NspawnHost]) -> None:
    assert "nginx" in user.types("qd services web-1 --all")
    pid = hosts[0].output("systemctl show -p MainPID nginx")
    with user.opens("qd logs web-1/nginx --follow") as log:
        assert "Stopped" not in log.shows("Started")
        fetch = "exec 3<>/dev/tcp/127.0.0.1/80; echo GET /before-the-restart >&3; cat <&3"
        hosts[0].output(f"bash -c '{fetch}'")
        log.shows("GET /before-the-restart")
        user.types("qd restart web-1/nginx")
        log.shows("Stopped")
    assert hosts[0].output("systemctl show -p MainPID nginx") not in (pid, "MainPID=0\n")
    assert "status installed" in user.types("qd logs web-1:/var/log/dpkg.log")
    assert "qd-agent" in user.types("qd top web-1 --by mem")


def test_service_is_described_reloaded_and_disabled(user: User, hosts: list[NspawnHost]) -> None:
    description = user.types("qd service web-1/nginx")
    assert "0.0.0.0:80/tcp" in description and "/var/log/nginx/error.log" in description
    assert "nginx.service" in user.types("qd ports")
    assert "systemd-tmpfiles-clean.timer" in user.types("qd timers web-1")
    assert "has reloaded" in user.types("qd reload web-1/nginx")
    user.types("qd disable web-1/nginx")
    assert hosts[0].ssh("systemctl is-enabled nginx").stdout == "disabled\n"
    user.types("qd enable web-1/nginx")
    assert hosts[0].output("systemctl is-enabled nginx") == "enabled\n"


def test_file_is_copied_to_the_selected_hosts(
    user: User, operator: Operator, hosts: list[NspawnHost]
) -> None:
    text = hosts[0].output("cat /etc/nginx/nginx.conf") + "# ours\n"
    operator.write("nginx.conf", text)
    user.types("qd copy nginx.conf 'tag.zone=a:/etc/nginx/'")
    assert [host.output("cat /etc/nginx/nginx.conf") == text for host in hosts] == [True, True, False]
    wait_until(lambda: "nginx.conf" in user.types("qd changes web-1"), "the change is listed", 60)

    command = "qd copy nginx.conf all:/etc/nginx/ --then \"sh -c 'nginx -t && systemctl reload nginx'\""
    user.types(command)
    operator.write("nginx.conf", text + "typo\n")
    done = operator.shell(f"{command} --yes")
    assert done.returncode == 1 and "the previous state was restored" in done.stderr, done.stderr
    assert all(host.output("cat /etc/nginx/nginx.conf") == text for host in hosts)


def test_changes_stay_if_they_are_confirmed_and_else_are_undone(
    user: User, operator: Operator, hosts: list[NspawnHost]
) -> None:
    network_file = "cat /etc/systemd/network/10.network"
    text = hosts[0].output(network_file) + "# ours\n"
    operator.write("10.network", text)
    user.types("qd copy 10.network web-1:/etc/systemd/network/ --then 'networkctl reload' --confirm 5m")
    user.types("qd run web-1 --confirm 5m --undo 'systemctl stop nftables' -- systemctl start nftables")
    assert "nftables" in user.types("qd confirm --dry-run")
    user.types("qd confirm")
    assert hosts[0].output(network_file) == text and hosts[0].output("systemctl is-active nftables")
    assert "nftables" not in operator.qd("confirm", "--dry-run").stdout

    operator.output("qd run web-2 --confirm 10s --undo 'mv /srv/new /srv/undone' -- touch /srv/new")
    wait_until(lambda: hosts[1].output("ls /srv") == "undone\n", "the change is undone", 60)


def test_daemon_of_a_spec_runs_and_moves_at_a_drain(user: User, operator: Operator) -> None:
    operator.write("fleet.toml", block_with("-m http.server 8099"))
    assert "web" in user.types("qd apply fleet.toml --dry-run")
    user.types("qd apply fleet.toml")
    (first,) = wait_until(lambda: healthy_on(operator), "the daemon is healthy", 60)
    assert "http.server" in user.types("qd apply --show") and first in user.types("qd services")
    assert "GET /" in user.types("qd logs NODE/NAME", NODE=first, NAME="web")
    user.types("qd drain NODE", NODE=first)
    wait_until(lambda: (nodes := healthy_on(operator)) and first not in nodes, "it has moved", 60)
    user.types("qd resume NODE", NODE=first)
    user.types("qd drain web-1")
    wait_until(lambda: operator.states()["web-1"] == "draining", "the answering host hears of the drain")
    user.types("qd resume web-1")
    wait_until(lambda: operator.sees(*HOSTS), "all are in service", 60)


def test_hosts_are_patched_one_after_the_other(
    user: User, operator: Operator, hosts: list[NspawnHost]
) -> None:
    boots = [host.output(BOOT_ID) for host in hosts]
    repositories = [AptRepository(host) for host in hosts]
    repositories[1].add("kernel", "1", installed=True)
    repositories[1].add("kernel", "2", {"DEBIAN/postinst": "#!/bin/sh\ntouch /run/reboot-required\n"})
    for repository in repositories:
        repository.add("unused", "1")
        repository.publish()
    assert "kernel" in user.types("qd patches --refresh")
    assert "nothing was started" in user.types("qd patch all --dry-run")
    user.types("qd patch all", "--settle 1s")
    hosts[1].wait()
    assert [host.output(BOOT_ID) not in boots for host in hosts] == [False, True, False]
    (job,) = operator.ask("view", "jobs")
    assert (job["state"], job["done"]) == ("done", len(HOSTS))
    assert "patch" in user.types("qd jobs")


def test_hosts_reboot_while_somebody_is_logged_in(
    user: User, operator: Operator, hosts: list[NspawnHost]
) -> None:
    boots = {host.output(f"systemctl is-active user@1000 && {BOOT_ID}").split()[1] for host in hosts}
    own_boot = operator.output(BOOT_ID)
    user.types("qd reboot all", "--settle 1s")
    assert not boots & {host.wait().output(BOOT_ID).strip() for host in hosts}
    assert operator.output(BOOT_ID) == own_boot
    wait_until(lambda: operator.sees(*HOSTS) and healthy_on(operator), "all are back, with the daemon", 60)


def test_nightly_job_reports_with_crons_path_and_shows_on_the_page(
    user: User, operator: Operator, hosts: list[NspawnHost]
) -> None:
    host, spec = hosts[0], operator.output("cat fleet.toml")
    operator.write("fleet.toml", f'{spec}\n[[check]]\nname = "backup"\nheartbeat = "0 3 * * *"\n')
    user.types("qd apply fleet.toml")
    user.types("qd deploy root@web-1 --metrics 0.0.0.0:9420")
    host.write("usr/bin/restic", "#!/bin/sh\necho repository is locked; exit 11\n")
    host.output("chmod 755 /usr/bin/restic; useradd nightly")
    wait_until(
        lambda: host.ssh("ls /var/spool/quarterdeck/*/*/socket").returncode == 0, "it takes reports", 60
    )
    line = "qd heartbeat backup -- restic backup /srv"
    assert f"{line}\n" in block_with("0 3 * * * qd heartbeat backup -- restic backup /srv")
    as_cron = f"runuser -u nightly -- env -i PATH=/usr/bin:/bin sh -c '{line}'"
    refused = host.ssh(as_cron)
    assert (refused.returncode, refused.stdout) == (
        11,
        "repository is locked\n",
    ) and "usermod" in refused.stderr
    host.output("usermod -aG quarterdeck nightly")
    assert host.ssh(as_cron).stderr == ""
    wait_until(
        lambda: "exit status 11: repository is locked" in operator.output("qd checks --json"), "down", 60
    )
    host.output("qd heartbeat backup")
    fetch = "import urllib.request as r; print(r.urlopen('http://web-1:9420/').read())"
    wait_until(
        lambda: 'backup</b> <span class="state">up' in operator.output(f'python3 -c "{fetch}"'),
        "the page",
        60,
    )


def test_site_that_refuses_is_down_from_all_hosts(user: User, operator: Operator) -> None:
    spec = operator.output("cat fleet.toml")
    operator.write(
        "fleet.toml", f'{spec}\n[[check]]\nname = "shop"\nurl = "http://127.0.0.1:9/"\nevery = "2s"\n'
    )
    user.types("qd apply fleet.toml")
    wait_until(
        lambda: "down from 3 of 3 hosts: connection refused" in user.types("qd checks state:down"), "down", 60
    )
    assert all(name in user.types("qd check shop") for name in HOSTS)
    assert "no data" in operator.output("qd check shop --since 60d")
    assert "web-1/nginx.service" in operator.output("qd history web-1/nginx --for 30d")
    operator.write("fleet.toml", spec)
    user.types("qd apply fleet.toml")


def test_log_pattern_is_a_command_check(user: User, operator: Operator, hosts: list[NspawnHost]) -> None:
    spec = operator.output("cat fleet.toml")
    recipe = block_with('name = "shop-errors"')
    # Later steps count notifications, so this check is always in a pause.
    settings = 'every = "2s"\npause = { schedule = "* * * * *", for = "1h" }'
    operator.write("fleet.toml", f"{spec}\n{recipe}{settings}\n")
    user.types("qd apply fleet.toml")
    wait_until(lambda: "shop-errors" in operator.output("qd checks state:up"), "the check is up", 60)
    hosts[0].output("systemd-run --unit shop --wait echo ERROR no database")
    wait_until(lambda: "ERROR no database" in operator.output("qd checks state:down"), "the match", 60)
    operator.write("fleet.toml", spec)
    user.types("qd apply fleet.toml")


def test_push_monitor_of_kuma_moves_in_with_its_token(user: User, operator: Operator) -> None:
    spec, token = operator.output("cat fleet.toml"), "Zk3pQ9x_L2"
    with closing(sqlite3.connect(operator.write("kuma.db", ""))) as database:
        database.executescript(
            f"""{SCHEMA} DELETE FROM monitor;
            INSERT INTO monitor (name, type, interval, push_token) VALUES ('NAS', 'push', 86400, '{token}');"""
        )
    user.types("qd import kuma.db --store-secrets >>fleet.toml")
    user.types("qd apply fleet.toml")
    assert token not in user.types("qd apply --show")
    assert (
        user.types("curl -fsS -m 10 --retry 10 --retry-all-errors http://web-1:9420/ping/TOKEN", TOKEN=token)
        == "OK"
    )
    wait_until(lambda: "nas" in operator.output("qd checks state:up"), "it is up", 60)
    operator.write("fleet.toml", spec)
    user.types("qd apply fleet.toml")


def test_phone_asks_for_a_weekly_report(user: User, operator: Operator) -> None:
    assert "the first on Mon" in user.types(
        "qd contacts add phone ntfys://ntfy.sh/TOPIC --report '0 8 * * mon'", TOPIC=TOPIC
    )
    assert [row["report"] for row in operator.ask("contacts")] == ["0 8 * * mon"]


def test_trouble_is_looked_into(user: User, operator: Operator, hosts: list[NspawnHost]) -> None:
    assert "refused" in operator.qd("reach", "db-1:5432").stdout
    hosts[2].output("systemd-run systemd-socket-activate --accept -l 5432 true")
    wait_until(lambda: hosts[2].output("ss -Htln 'sport = 5432'"), "db-1 listens")
    assert "open" in user.types("qd reach db-1:5432")
    before = set(operator.home.iterdir())
    user.types("qd incident")
    (saved,) = set(operator.home.iterdir()) - before
    assert saved.stat().st_size > 0
    assert "uptime: exit 0" in user.types("qd audit")


def test_ssh_key_with_a_role_opens_the_console_on_a_host(user: User) -> None:
    user.types("qd operators grant ~/.ssh/id_ed25519.pub --role operate")
    with user.opens("ssh -p 7420 operator@web-1") as console:
        console.shows(*HOSTS)


def test_host_is_limited_until_a_deploy_lifts_that(user: User, operator: Operator) -> None:
    user.types("qd deploy root@db-1 --max-role observe")
    operator.output("qd deploy root@db-1")
    assert "max_role observe" in user.types("qd nodes")
    for words in (("run", "db-1", "--", "true"), ("logs", "db-1/ssh"), ("top", "db-1")):
        refused = operator.qd(*words)
        assert refused.returncode == 4 and "max_role" in refused.stdout + refused.stderr, refused
    user.types("qd deploy HOST --max-role admin", HOST="root@db-1")
    assert operator.qd("run", "db-1", "--", "true").returncode == 0


def test_host_becomes_read_only_and_returns_to_root(
    user: User, operator: Operator, hosts: list[NspawnHost]
) -> None:
    agent_user = "ps -o user:20= $(systemctl show -P MainPID quarterdeck)"
    user.types("qd deploy root@nas --mesh lab --read-only", nas="db-1")
    assert hosts[2].output(agent_user).strip() == "quarterdeck"
    assert operator.qd("run", "db-1", "--", "true").returncode == 4
    assert "Accepted publickey" in operator.output("qd logs db-1/ssh")
    count_secrets = "ls /var/lib/quarterdeck/state/lab/*/secrets | wc -l"

    def holds_all_secrets() -> bool:
        return hosts[2].output(count_secrets) == hosts[0].output(count_secrets)

    wait_until(lambda: not holds_all_secrets(), "it has deleted the secrets that it doesn't need", 60)
    user.types("qd deploy root@nas --no-read-only", nas="db-1")
    operator.output("qd deploy root@db-1 --secrets")
    wait_until(holds_all_secrets, "it has all secrets again", 120)
    assert hosts[2].output(agent_user).strip() == "root"
    assert operator.qd("run", "db-1", "--", "true").returncode == 0


def test_hosts_without_containers_have_no_images_to_check(user: User, operator: Operator) -> None:
    user.types("qd images --refresh")
    assert operator.ask("images") == []


def test_ssh_login_is_all_that_the_operator_needs(
    user: User, operator: Operator, hosts: list[NspawnHost]
) -> None:
    """The laptop reaches only the sshd of web-1, which is the jump host for the others. These forward no ports."""
    for host in hosts[1:]:
        host.output("echo 'DisableForwarding yes' >/etc/ssh/sshd_config.d/strict.conf; systemctl reload ssh")
    others = f"ip daddr {{ {hosts[1].addr}, {hosts[2].addr} }} drop"
    rules = f"type filter hook output priority 0; meta l4proto {{ tcp, udp }} th dport 7420 drop; {others};"
    operator.machine.output(f"nft 'table ip cafe {{ chain out {{ {rules} }}; }}'")
    settings = (operator.home / ".ssh/config").read_text()
    operator.write(".ssh/config", f"{settings}Host web-2 db-1\n  ProxyJump root@web-1\n")
    try:
        assert user.types("qd run all -- uptime").count("load average") == len(HOSTS)
        assert operator.qd("ssh", "db-1", "whoami").stdout == "root\n"
        user.types("qd rotate-key")
        hosts[0].output("systemctl kill --kill-whom=main -s STOP quarterdeck")
        try:
            assert operator.ask("apply", "fleet.toml")[0]["result"] == "done"
        finally:
            hosts[0].output("systemctl kill --kill-whom=main -s CONT quarterdeck")
        with user.opens("qd") as console:
            console.shows(*HOSTS)
            assert "agent.cli" not in operator.left_running()
            console.keys("q")
            console.shows("LEFT 0")
        wait_until(lambda: not operator.left_running(), "nothing is left running")
    finally:
        operator.machine.output("nft delete table ip cafe")
        operator.write(".ssh/config", settings)
    wait_until(lambda: operator.sees(*HOSTS), "all are in service", 60)


def test_user_whose_sudo_asks_for_a_password_deploys(
    user: User, operator: Operator, hosts: list[NspawnHost]
) -> None:
    hosts[0].allow_sudo("open sesame")
    operator.write("password", "open sesame\n")
    assert "web-1  unchanged" in user.types("qd deploy ann@web-1 --sudo-password-file FILE", FILE="password")


def test_each_host_accepts_its_own_key_and_no_other_hosts(user: User, operator: Operator) -> None:
    assert "root@web-2" in user.types("qd operators --all")
    host_keys = {(row["node"], row["comment"]) for row in operator.ask("operators", "--all") if row["node"]}
    assert host_keys == {(name, f"root@{name}") for name in HOSTS}


def test_host_with_a_new_key_waits_until_it_is_admitted(operator: Operator, hosts: list[NspawnHost]) -> None:
    hosts[1].output("systemctl stop quarterdeck && qd rekey web-2 && systemctl start quarterdeck")
    (waiting,) = wait_until(lambda: operator.ask("admit"), "web-2 waits", 60)
    assert (waiting["name"], waiting["state"]) == ("web-2", "waiting")
    operator.output("qd admit web-2")
    wait_until(lambda: operator.sees(*HOSTS), "all are in service", 60)
    assert operator.ask("admit") == []


def test_stolen_host_is_locked_out_and_an_offline_host_returns(
    user: User, operator: Operator, hosts: list[NspawnHost]
) -> None:
    stolen, offline = hosts[1:]
    offline.output("systemctl stop quarterdeck")
    wait_until(lambda: not operator.sees("db-1"), "db-1 is missed", 60)
    user.types("qd forget web-2 --stolen")
    offline.output("systemctl start quarterdeck")

    assert "locked out as stolen" in operator.deploy("root@web-2")[0]["reason"]
    wait_until(lambda: operator.sees("web-1", "db-1"), "db-1 returns by itself", 120)
    mesh_key = "head -n 1 /var/lib/quarterdeck/config/meshes/lab/mesh.key"
    assert hosts[0].output(mesh_key) == offline.output(mesh_key) != stolen.output(mesh_key)

    operator.output("qd undeploy root@web-2 && qd deploy root@web-2")
    wait_until(lambda: operator.sees(*HOSTS), "all are in service", 60)


def test_doctor_shows_passed_self_tests_and_no_failed_service(user: User) -> None:
    findings = user.types("qd doctor").splitlines()
    passed = [line for line in findings if "self-test: started a program" in line]
    assert [name for name in HOSTS if any(name in line for line in passed)] == list(HOSTS), findings
    assert [line for line in findings if "services:" in line and not line.startswith("ok")] == []


def test_undeploy_leaves_nothing_on_the_hosts(
    user: User, operator: Operator, hosts: list[NspawnHost]
) -> None:
    user.types("qd undeploy root@web-2")
    assert "web-2" not in operator.states()
    user.types("qd undeploy HOST", HOST="root@web-1")
    last = operator.qd("undeploy", "db-1")  # the name of its node
    assert last.returncode == 0 and "no hosts left" in last.stderr, last.stderr
    assert "qd forget" not in last.stderr and "rotate-key" not in last.stderr
    assert "qd deploy" in (told := operator.qd("status").stderr) and "a host is on" not in told, told
    for host in hosts:
        assert [path for path in host.upper.rglob("*quarterdeck*") if path.exists()] == []
        assert host.ssh("pgrep -af '[q]d-agent|[h]ttp.server'").stdout == ""


def test_each_example_of_the_readme_was_typed(user: User) -> None:
    examples = {
        line for line in printed_lines(README) if line.startswith("qd ") and f"\n    {line}" in README
    }
    assert {line for line in examples if not any(typed.startswith(line) for typed in user.typed)} == set()
