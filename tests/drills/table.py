"""The drills in containers, by group. A text is a shell command for root on web-3."""

from tests.drills import steps as s
from tests.drills.bounds import (
    ASK_ENGINE_S,
    ASK_SYSTEMD_S,
    BOOT_WAIT_S,
    CRASH_S,
    DEATH_S,
    DISK_S,
    EXPECTED_LAG_S,
    EXPECTED_S,
    HANG_S,
    HUNG_JOB_S,
    JOB_GRACE_S,
    JOB_HEALTH_S,
    JOB_REBOOT_S,
    LIST_S,
    LONE_DEATH_S,
    MISSED_S,
    POWER_CUT_S,
    RESTART_LOOP_S,
    STRANDED_S,
    TWINS_END_S,
    UNWATCHED_S,
    check_notice_s,
)
from tests.drills.drill import Drill, Rings
from tests.drills.lab import HOSTS
from tests.drills.steps import boot, check, freeze, on, pause, qd, shown, site, thaw, unplug, write
from tests.hosts.patch_lab import shop

CHECK_S = check_notice_s(s.EVERY_S)

SHOP = check("shop", f"http://{s.SITE}/", 'contains = "welcome"')
NGINX = check("shop", "http://web-3/")
SENDER_NGINX = '[[check]]\nname = "shop"\nurl = "http://web-1/"\n'
"""With the default interval, failed probes remain the latest results for a while after the cable is back."""
PUBLIC_SITES = "".join(check(name, f"https://{name}.example.test:8080/") for name in s.NAMES[:2])
EACH_MINUTE = s.heartbeat("backup", "* * * * *", "30s", 'timezone = "Europe/Berlin"')
FREQUENT_JOB = s.heartbeat("backup", "80s", "10s")
"""Its first report must not be due before a calm drill has waited for the hosts to become quiet."""
ONLY_BY_MAIL = '[[alert]]\nname = "check failed"\nto = ["mail"]\n'


def host_down(cause: str, notice_s: float = DEATH_S) -> Rings:
    return Rings("host down", "host down, web-3", cause, notice_s)


def service_failed(name: str, cause: str, notice_s: float = LIST_S) -> Rings:
    return Rings("service failed", f"service failed, {name}, web-3", cause, notice_s)


def check_failed(names: str, cause: str, notice_s: float = CHECK_S) -> Rings:
    return Rings("check failed", f"check failed, {names}", cause, notice_s)


def not_watched(title: str, cause: str, notice_s: float) -> Rings:
    return Rings("not watched", f"not watched, {title}", cause, notice_s)


def disk_full(cause: str) -> Rings:
    return Rings("disk full", "/mnt, web-3", cause, DISK_S)


def job_failed(cause: str, notice_s: float) -> Rings:
    return Rings("job failed", "job failed", f"web-3, {cause}", notice_s)


def container_drills(engine: str) -> list[Drill]:
    return [
        Drill(f"{engine}-crash-loop", prepare=s.container(engine, "--restart always"),
              do=s.LOSE_DATABASE, fix=s.RESTORE_DATABASE, lasts_s=90,
              rings=service_failed("app", "exit status 2", CRASH_S + 4)),
        Drill(f"{engine}-crashes-three-times", prepare=s.container(engine, "--restart always", "sleep 9999"),
              do=s.three_times(f"kill -KILL $({engine} inspect -f '{{{{.State.Pid}}}}' app)"),
              fix=f"{engine} restart -t 1 app",
              rings=service_failed("app", "crashed 3 times", 140 + CRASH_S), lasts_s=10),
        Drill(f"{engine}-unhealthy", prepare=s.container(engine, s.HEALTH_CHECK, "sleep 9999"),
              do=s.LOSE_DATABASE, fix=s.RESTORE_DATABASE,
              rings=service_failed("app", "unhealthy", CRASH_S + 6)),
        Drill(f"{engine}-dead", prepare=s.container(engine, s.OF_COMPOSE),
              do=s.LOSE_DATABASE, fix=(s.RESTORE_DATABASE, f"{engine} start app"),
              rings=service_failed("app", "exit status 2, no database", CRASH_S + 4)),
        Drill(f"{engine}-hangs", prepare=s.container(engine, "--restart always"),
              do=freeze(engine), fix=thaw(engine),
              rings=not_watched(f"{engine}, web-3", "answer", ASK_ENGINE_S + UNWATCHED_S)),
    ]  # fmt: skip


# fmt: off
HOST = [
    Drill("plug-pulled", do=unplug("web-3"), fix=boot("web-3"), rings=host_down("no answer")),
    Drill("cable-pulled", do=s.cable("down"), fix=s.cable("up"), rings=host_down("no answer")),
    Drill("cable-of-sender-pulled", spec=SENDER_NGINX, do=s.cable("down", "web-1"), fix=s.cable("up", "web-1"),
          rings=Rings("host down", "host down, web-1", "no answer", DEATH_S), lasts_s=100),
    Drill("agent-frozen", prepare=s.agent_setting("WatchdogSec=1h"),  # else systemd fixes it within a minute
          do=freeze("quarterdeck"), fix=thaw("quarterdeck"), rings=host_down("no answer", HANG_S)),
    Drill("agent-stopped", prepare=s.agent_setting("Environment=QD_BACK_WITHIN=20s"), spec=NGINX,
          do="systemctl stop quarterdeck", fix="systemctl start quarterdeck nginx",
          rings=Rings("host down", "host down, web-3", "still answer", 20),
          then=("systemctl stop nginx", check_failed("shop", "refused", 180))),
    Drill("power-cut", do=(unplug(*HOSTS), pause(10), boot(*HOSTS)),
          rings=Rings("unplanned reboot", "unplanned reboot", "web-1, web-2, web-3", POWER_CUT_S), lasts_s=90),
    Drill("power-cut-in-turn", do=(unplug("web-1"), pause(10), unplug("web-2"), pause(10), unplug("web-3"), boot(*HOSTS)),
          rings=Rings("unplanned reboot", "unplanned reboot", "web-1, web-2, web-3", POWER_CUT_S), lasts_s=90),
    Drill("two-of-three-off", prepare=site(s.WELL), spec=SHOP,
          do=unplug("web-2", "web-3"), fix=(site(s.WELL), boot("web-2", "web-3")),
          rings=Rings("host down", "web-1 lost contact, web-2, web-3", "no answer", LONE_DEATH_S),
          then=(site(s.BAD_GATEWAY), check_failed("shop", "502"))),
    Drill("clone", prepare=(s.boot_clone, s.CLONE_IS_REFUSED),
          do=unplug("web-3"), fix=(boot("web-3"), unplug("clone")), rings=host_down("no answer"), lasts_s=60),
    Drill("twins", do=("systemctl stop quarterdeck", s.boot_clone, s.all_alive, "systemctl start quarterdeck"),
          fix=unplug("clone"), rings=Rings("not watched", "web-3", "10.98.0.14, 10.98.0.15", UNWATCHED_S, at_once=True),
          end_s=TWINS_END_S + UNWATCHED_S),
    Drill("snapshot-restored", prepare=(f"cp -a {s.STATE} /srv/snapshot", qd("run web-3 -- true"), pause(10)),
          do=unplug("web-3"), fix=(s.restore_snapshot, boot("web-3")), rings=host_down("no answer"),
          verify=(qd("run web-3 -- true"), shown("status", "all healthy"), "! qd doctor | grep WRONG")),
]

SERVICES = [
    Drill("nginx-typo", spec=NGINX,
          do=(s.await_port_owner, "echo 'oops;' >/etc/nginx/conf.d/oops.conf; systemctl restart nginx || true"),
          fix="rm /etc/nginx/conf.d/oops.conf; systemctl restart nginx",
          rings=service_failed("nginx", "oops, shop")),
    Drill("nftables-typo",
          do="echo 'table inet f { chain in { tcp dprot 22; }; }' >/etc/nftables.conf; systemctl restart nftables || true",
          fix="echo >/etc/nftables.conf; systemctl restart nftables",
          rings=service_failed("nftables", "syntax error, Changed: /etc/nftables.conf")),
    Drill("sshd-typo",
          do="echo 'Oops yes' >/etc/ssh/sshd_config.d/oops.conf; systemctl restart ssh || true",
          fix=(write("/etc/ssh/sshd_config.d/oops.conf", ""), qd("start web-3/ssh")),
          rings=service_failed("ssh", "oops", CRASH_S)),  # on a slow host, sshd's restarts stay below the start limit
    Drill("unit-crash-loop", prepare=s.LOOPING_UNIT, do=s.LOSE_DATABASE, fix=s.RESTORE_DATABASE, lasts_s=90,
          rings=service_failed("app", "exit status 2, no database", CRASH_S + 4)),
    Drill("unit-crashes-three-times", prepare=s.app_unit("Restart=always"),
          do=s.three_times("systemctl kill -s KILL app"), fix="systemctl restart app",
          rings=service_failed("app", "crashed 3 times", 140 + 10 + LIST_S), lasts_s=10),
    *(Drill(f"{count}-units-fail", prepare=s.workers(count), do="kill -KILL $(pgrep -fx 'sleep 99999')",
            fix="systemctl reset-failed",
            rings=Rings("service failed", "service failed, web-3", "worker@", 0)) for count in (50, 500)),
    Drill("unit-loop-status-0", prepare=s.app_unit("Restart=always\nRestartSec=5"),
          do=s.LOSE_DATABASE, fix=s.RESTORE_DATABASE, rings=service_failed("app", "no database", RESTART_LOOP_S)),
    Drill("unit-gone", prepare=(s.app_unit("Restart=on-failure"), pause(EXPECTED_S)),
          do=s.LOSE_DATABASE, fix=(s.RESTORE_DATABASE, qd("start web-3/app")),
          rings=service_failed("app", "status 0, no database", 10 + LIST_S)),
    Drill("unit-bad-upgrade", prepare=(s.app_unit(""), pause(EXPECTED_S + EXPECTED_LAG_S)),
          do=("systemctl stop app", pause(20), s.LOSE_DATABASE, "systemctl start app"),
          fix=(s.RESTORE_DATABASE, qd("start web-3/app")),
          rings=service_failed("app", "status 0, no database", 20 + 10 + LIST_S)),
    Drill("unit-stranded", prepare=(s.BOUND_UNIT, pause(EXPECTED_S + EXPECTED_LAG_S)),
          do="systemctl kill -s KILL db", fix=qd("start web-3/app"),
          rings=service_failed("app", "db.service went down", STRANDED_S + 10 + LIST_S)),
    Drill("timer-job-fails", prepare=s.TIMER,
          do=(s.LOSE_DATABASE, "systemctl start dump.timer"), fix=(s.RESTORE_DATABASE, "systemctl start dump"),
          rings=service_failed("dump", "No such file")),
    Drill("timer-job-hangs", prepare=s.frequent_job("test -e /srv/app/db || sleep infinity"), stalls=False,
          do=s.LOSE_DATABASE, fix=(s.RESTORE_DATABASE, "systemctl restart dump"),
          rings=service_failed("dump", "hangs, no CPU", 30 + 10 + HUNG_JOB_S + 10)),
    Drill("container-never-started", prepare=(s.COMPOSE_PROJECT, pause(EXPECTED_S + EXPECTED_LAG_S)),
          do=f"{s.COMPOSE} up --no-start --force-recreate", fix=f"{s.COMPOSE} up -d",
          rings=service_failed("app_app_1", "never started", STRANDED_S + CRASH_S)),
    Drill("user-unit-fails", prepare=s.USER_UNIT, do=s.LOSE_DATABASE, fix=(s.RESTORE_DATABASE, s.START_USER_UNIT),
          rings=service_failed("eva+app", "exit status 2, no database", ASK_SYSTEMD_S),
          verify=shown("logs web-3/eva+app", "no database")),
    Drill("container-cannot-start",
          prepare=("ln -s null /dev/stick", s.container("docker", "--restart always --device /dev/stick")),
          do="rm /dev/stick; ! docker restart -t 1 app", fix="ln -s null /dev/stick; docker start app",
          rings=service_failed("app", "can't start, /dev/stick", CRASH_S + 4)),
    Drill("docker-crashes", prepare=s.container("docker", "--restart unless-stopped"),
          do="systemctl kill --kill-who=main -s KILL docker", fix="docker start app",
          rings=service_failed("app", "Docker crashed", CRASH_S + 20)),  # Docker restarts, and waits 10 s for the stop
    Drill("timer-job-and-reboot",
          prepare=(s.TIMER, write("/etc/systemd/system/dump.timer",
                                  "[Timer]\nOnUnitActiveSec=1d\n[Install]\nWantedBy=timers.target\n"),
                   "systemctl enable --now dump.timer"),
          do=(s.LOSE_DATABASE, "systemctl start dump || true", s.reboot), fix=(s.RESTORE_DATABASE, qd("start web-3/dump")),
          rings=service_failed("dump", "No such file")),
    *container_drills("podman"),
    *container_drills("docker"),
    Drill("swarm-crash-loop", prepare=s.swarm_service(), do=s.LOSE_DATABASE, fix=s.RESTORE_DATABASE, lasts_s=90,
          rings=service_failed("app.1", "exit (2), no database", CRASH_S + 30),  # three tasks, 10 s apart
          verify=shown("logs web-3/app.1", "no database")),
    Drill("guest-killed", prepare=(s.lxc_guest, shown("services kind:guest", "running")),
          do="kill -9 $(lxc-info -pH mail)", fix=qd("start web-3/mail"),
          rings=service_failed("mail", "stopped without a request", LIST_S + 20)),
    Drill("dbus-hangs", do=freeze("dbus"), fix=thaw("dbus"),
          rings=not_watched("systemd, web-3", "answer", ASK_SYSTEMD_S + UNWATCHED_S)),
]

STORAGE = [
    Drill("disk-full", prepare=s.DATA_DISK, do="fallocate -l 95M /mnt/logs/a", fix="rm /mnt/logs/a",
          rings=disk_full("full, /mnt/logs"), lasts_s=20),
    Drill("drained-disk-full", prepare=s.DATA_DISK, do=(qd("drain web-3"), "fallocate -l 95M /mnt/logs/a"),
          fix=("rm /mnt/logs/a", qd("resume web-3")), rings=disk_full("full, /mnt/logs")),
    Drill("no-inodes", prepare=s.DATA_DISK, do="cd /mnt/logs; touch $(seq 190)", fix="rm /mnt/logs/*",
          rings=disk_full("inodes")),
    Drill("nothing-left", prepare=s.DATA_DISK, do="fallocate -l 92M /mnt/logs/a", fix="rm /mnt/logs/*",
          rings=disk_full("full, /mnt/logs"),
          then=((s.acknowledge, "fallocate -l 8M /mnt/logs/b"),
                Rings("disk full", "worse:, /mnt, web-3", "free", DISK_S, is_worse=True))),
    Drill("share-hangs", prepare=s.SHARE, do=freeze("share"), fix=thaw("share"), rings=disk_full("answer")),
    Drill("mount-gone", prepare=("echo 'data /mnt tmpfs size=9m' >>/etc/fstab; mount /mnt", shown("disks web-3", "/mnt")),
          do="umount /mnt", fix="mount /mnt", rings=Rings("disk full", "/mnt, missing", "fstab", BOOT_WAIT_S + DISK_S)),
]

CHECKS = [
    Drill("refused", prepare=site(s.WELL), spec=SHOP, do=on("laptop", "systemctl stop nginx"), fix=site(s.WELL),
          rings=check_failed("shop", "refused")),
    Drill("bad-gateway", prepare=site(s.WELL), spec=SHOP, do=site(s.BAD_GATEWAY), fix=site(s.WELL),
          rings=check_failed("shop", "502")),
    Drill("one-backend-of-many", prepare=site(s.WELL),
          spec="".join(check(name, f"http://{s.SITE}/{name}") for name in s.NAMES),
          do=site(s.BAD_GATEWAY), fix=site(s.WELL), rings=check_failed("shop, blog, wiki", "502")),
    Drill("wrong-text", prepare=site(s.WELL), spec=SHOP, do=site("return 200 sorry;"), fix=site(s.WELL),
          rings=check_failed("shop", "without the expected text")),
    Drill("certificate-ends", prepare=(s.public_sites, site(s.WELL, "good")),
          spec=check("shop", "https://shop.example.test:8080/"), do=site(s.WELL, "ending"), fix=site(s.WELL, "good"),
          rings=Rings("certificate expires", "certificate expires, shop", "expires in", CHECK_S)),
    Drill("certificate-behind-redirect", prepare=(s.public_sites, s.redirecting_site("good")),
          spec=check("shop", "https://shop.example.test:8080/"), do=s.redirecting_site("ending"),
          fix=s.redirecting_site("good"),
          rings=Rings("certificate expires", "certificate expires, shop", "behind its redirect, expires in", CHECK_S)),
    Drill("resolver-stops", prepare=(site(s.WELL), s.START_RESOLVER, s.USE_RESOLVER),
          spec="".join(check(name, f"http://{name}.lab.test:8080/") for name in s.NAMES),
          do=on("laptop", "systemctl stop resolver"), fix=s.START_RESOLVER,
          rings=check_failed("shop, blog, wiki", "name")),
    Drill("line-down", prepare=(s.public_sites, site(s.WELL, "good")), spec=PUBLIC_SITES,
          do=s.CUT_LINE, fix=s.MEND_LINE, rings=Rings("check failed", "line, down", "shop, blog", CHECK_S)),
    Drill("own-sites-fail", prepare=(s.public_sites, site(s.WELL, "good")), spec=PUBLIC_SITES,
          do=site(s.BAD_GATEWAY, "good"), fix=site(s.WELL, "good"),
          rings=check_failed("shop", "502"), then=((), check_failed("blog", "502"))),
    Drill("job-fails", spec=s.heartbeat("backup", "1d", "1h"),
          do=(s.TAKES_REPORTS, "qd heartbeat backup -- sh -c 'echo repository is locked; exit 11' || true"),
          fix="qd heartbeat backup", rings=check_failed("backup", "exit status 11, repository is locked", LIST_S)),
    Drill("job-hangs", spec=FREQUENT_JOB,
          do=(s.TAKES_REPORTS, "qd heartbeat backup; systemd-run -u backup qd heartbeat backup -- sleep 9999"),
          fix=s.REPORT_OFTEN, rings=check_failed("backup", "has not ended", 90)),
    Drill("job-never-starts", spec=FREQUENT_JOB,
          do=(s.TAKES_REPORTS, "qd heartbeat backup"), fix=s.REPORT_OFTEN, rings=check_failed("backup", "no run", 90)),
]

PATCHES = [
    Drill("package-breaks-service", prepare=s.package_upgrade(shop("2", "/bin/false")), do=(s.open_window(), s.upgraded),
          fix=("dpkg -i /srv/apt/pool/stable/shop-1.deb", s.cancel_job, qd("resume web-3")),
          rings=job_failed("shop.service, shop 1 → 2", JOB_HEALTH_S)),
    Drill("package-breaks-check", prepare=s.package_upgrade(s.shop_with_script("chmod 0 /var/www/html")), spec=NGINX,
          do=(s.open_window(spec=NGINX), s.upgraded),
          fix=("chmod 755 /var/www/html", pause(CHECK_S), s.cancel_job, qd("resume web-3")),
          rings=job_failed("check shop, 403, shop 1 → 2", JOB_HEALTH_S),
          then=((), check_failed("shop", "403", JOB_HEALTH_S + JOB_GRACE_S + CHECK_S))),
    Drill("package-script-hangs", prepare=s.package_upgrade(s.shop_with_script("until test -e /run/go; do sleep 1; done")),
          do=(s.open_window("1m"), s.upgraded), fix="touch /run/go", rings=job_failed("still runs", 60),
          after_fix="patch report"),
    Drill("source-fails-for-days", prepare=(s.package_upgrade(None), qd("patches web-3 --refresh")),
          do=("mv /srv/apt/dists/stable-security /srv/away", qd("patches web-3 --refresh"), s.sources_fail_for(days=3),
              qd("patches web-3")),  # makes the agent read the backdated file, which real days don't require
          fix="mv /srv/away /srv/apt/dists/stable-security; apt-get update",
          rings=not_watched("stable-security, web-3", "failed to fetch", UNWATCHED_S)),
    Drill("boot-full", prepare=s.package_upgrade(s.shop_with_script(s.BUILD_INITRD)),
          do=("mount -t tmpfs -o size=64k tmpfs /boot", s.open_window()),
          fix=("umount /boot; dpkg --configure -a", s.cancel_job, qd("resume web-3")),
          rings=job_failed("No space left, shop 1 → 2", JOB_HEALTH_S),
          then=((), Rings("disk full", "/boot, web-3", "initrd.img", JOB_HEALTH_S))),
    Drill("host-stays-away", prepare=s.package_upgrade(s.shop_with_script(s.BREAK_BOOT)), do=(s.open_window(), s.gone),
          fix=(lambda lab: lab.host.unplug(), s.mend_boot, boot("web-3"), s.all_alive, s.cancel_job, qd("resume web-3")),
          rings=job_failed("not back", JOB_REBOOT_S),
          then=((), Rings("host down", "host down, web-3", "not back", JOB_REBOOT_S))),
    Drill("window-missed", do=(qd("drain web-3"), s.open_window("10s")), fix=qd("resume web-3"),
          rings=Rings("patch report", "patch report, night, missed", "web-3 (drained)", 10 + MISSED_S + LIST_S)),
    Drill("undo-fails", do=qd("run web-3 --confirm 10s --undo 'rm /srv/missing' -- true"),
          rings=Rings("undo failed", "undo failed, web-3", "undo command failed, /srv/missing", 10 + LIST_S)),
]

WAY_OUT = [
    Drill("contact-down", prepare=(site(s.WELL), s.mail_contact()), spec=SHOP + ONLY_BY_MAIL,
          do=(on("laptop", "systemctl stop mailpit"), site(s.BAD_GATEWAY)), fix=on("laptop", "systemctl start mailpit"),
          rings=not_watched("contact mail", "delivery failed", CHECK_S + UNWATCHED_S),
          verify=s.mailed_once("check failed: shop")),
    Drill("password-changed", prepare=(site(s.WELL), s.mail_contact()), spec=SHOP + ONLY_BY_MAIL,
          do=(on("laptop", "echo ops:new >/srv/logins; systemctl restart mailpit"), site(s.BAD_GATEWAY)),
          fix=s.mail_contact(login="ops:new"),
          rings=not_watched("contact mail", "delivery failed", CHECK_S + UNWATCHED_S),
          verify=s.mailed_once("check failed: shop")),
    Drill("recipient-refused", prepare=(site(s.WELL), s.mail_contact("you@example.org,gone@example.org")), spec=SHOP,
          do=(s.mail_server("MP_SMTP_ALLOWED_RECIPIENTS=you@"), site(s.BAD_GATEWAY)), fix=site(s.WELL),
          rings=check_failed("shop", "502"), by_mail=True, lasts_s=70, verify=shown("contacts", "gone@example.org")),
]

ORDINARY = [
    Drill("apt-upgrade", prepare=s.package_upgrade(shop("2")),
          do="apt-get update; apt-get -y install blog; apt-get -y upgrade; grep 'default 2' /etc/shop.conf"),
    Drill("restart-and-reload", spec=NGINX, do="systemctl restart nginx ssh; sleep 5; systemctl reload nginx"),
    Drill("stop-status-143", prepare=s.app_unit(""), do="sleep 2; systemctl stop app; systemctl is-failed app",
          verify=shown("services app", "stopped on request")),
    Drill("stop-unlogged", prepare=s.app_unit("LogLevelMax=notice"), do="sleep 2; systemctl stop app",
          verify=shown("services app", "stopped on request")),
    Drill("slow-timer-job", do=s.frequent_job("while sleep 20; do date >/srv/dump; done"),
          quiet_s=service_failed("dump", "", 30 + HUNG_JOB_S).bound_s),
    Drill("swarm-task-replaced", prepare=s.swarm_service("sleep 9999"),
          do="kill -KILL $(docker inspect -f '{{.State.Pid}}' $(docker ps -q))",
          verify="docker service ps app | grep Failed; docker service ls | grep 1/1"),
    Drill("edit-in-etc", do="echo '# ours' >>/etc/nginx/nginx.conf",
          verify=shown("changes web-3", "nginx.conf")),
    Drill("compose-up", prepare=s.COMPOSE_PROJECT, do=s.UPDATE_IMAGE),
    Drill("compose-down", prepare=s.COMPOSE_PROJECT, do=f"{s.COMPOSE} down"),
    Drill("compose-run-fails", prepare=s.COMPOSE_PROJECT,
          do=f"{s.COMPOSE} run --rm app /bin/sh -c 'sleep 8; exit 3' || test $? = 3"),
    Drill("podman-stop", prepare=s.container("podman", f"--restart always {s.OF_COMPOSE}"),
          do="podman stop -t 2 app"),
    Drill("podman-5", prepare=(s.add_debian_13, s.container("podman", f"--restart always {s.OF_COMPOSE}", "sleep 9999")),
          do="podman stop -t 2 app", verify=("podman --version | grep ' 5'", shown("services app", "stopped by somebody"))),
    Drill("docker-stopped", prepare=s.COMPOSE_PROJECT, do="systemctl stop docker"),
    Drill("docker-purged", prepare=s.COMPOSE_PROJECT,
          do=("systemctl stop docker docker.socket",
              "rm /usr/sbin/dockerd /lib/systemd/system/docker.s*; systemctl daemon-reload"),
          verify="! qd unwatched | grep docker"),
    Drill("reboot", spec=NGINX, do=s.reboot),
    Drill("stock-day",
          prepare=(s.COMPOSE_PROJECT, s.START_AT_BOOT, s.package_upgrade(s.shop_with_script("touch /run/reboot-required")),
                   pause(EXPECTED_S + EXPECTED_LAG_S)),
          do=(s.RUN_ALL_TIMERS, s.UPDATE_IMAGE, lambda lab: lab.operator.begin("patch", "web-3"), shown("jobs", "patch"),
              s.job_is_done, s.RUN_ALL_TIMERS, s.reboot),
          quiet_s=service_failed("app", "", BOOT_WAIT_S + CRASH_S).bound_s,
          verify=(shown("services app_app_1", "running"), "grep 'default 2' /etc/shop.conf")),
    Drill("empty-window", prepare=s.package_upgrade(None), do=s.open_window(), verify=shown("jobs", "done")),
    Drill("quarterdeck-upgrade", spec=NGINX, do=s.upgrade_quarterdeck),
    Drill("nightly-backup", prepare=s.DATA_DISK, quiet_s=disk_full("").bound_s,
          do="for part in $(seq 19); do fallocate -l 5M /mnt/logs/$part; sleep 3; done; sleep 20; rm /mnt/logs/*"),
    Drill("full-cpu", prepare=("umount /proc/stat", s.agent_setting("Environment=QD_CPU_BUDGET=10")),
          do=("systemd-run chrt --idle 0 timeout 120 sh -c 'while :; do :; done'", shown("nodes", "degraded"))),
    Drill("laptop-sleeps", prepare=s.OPEN_CONSOLE, do=(freeze("console", "laptop"), pause(70), thaw("console", "laptop"))),
    Drill("schedule-moved", spec=s.heartbeat("backup", "1d", "5s"),
          do=(s.TAKES_REPORTS, "qd heartbeat backup", pause(80), s.move_backup_to_last_minute),
          verify=shown("checks", " up ")),
    Drill("summer-time-begins", prepare=s.change_clocks_soon("1 - CET", "2 - CEST"), spec=EACH_MINUTE,
          do=(s.TAKES_REPORTS, s.REPORT_EACH_MINUTE, pause(120)), verify=shown("checks", " up ")),
    Drill("summer-time-ends", prepare=s.change_clocks_soon("2 - CEST", "1 - CET"), spec=EACH_MINUTE,
          do=(s.TAKES_REPORTS, s.REPORT_EACH_MINUTE, pause(120)), verify=shown("checks", " up ")),
]
# fmt: on

GROUPS = {
    "host": HOST,
    "services": SERVICES,
    "storage": STORAGE,
    "checks": CHECKS,
    "patches": PATCHES,
    "way-out": WAY_OUT,
    "ordinary": ORDINARY,
}
