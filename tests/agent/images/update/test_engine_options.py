"""Tests the comparison of options, as `docker compose config` prints them, with the fields of a container."""

import pytest

from agent.images.update.engine_options import changed_options, has_same_endpoint

ENGINE_DEFAULTS = {
    "Hostname": "0123456789ab",
    "Dns": [],
    "ShmSize": 67108864,
    "Runtime": "runc",
    "IpcMode": "private",
    "CgroupnsMode": "private",
    "SecurityOpt": ["label=disable"],
    "LogConfig": {"Type": "local", "Config": {"max-size": "1m"}},
    "Ulimits": [{"Name": "nofile", "Soft": 1024, "Hard": 1024}],
}
OPTIONS = [
    ("hostname", "rabbit1", {"Hostname": "rabbit1"}),
    ("domainname", "lab.test", {"Domainname": "lab.test"}),
    ("dns", ["FD00:0::1", ""], {"Dns": ["fd00::1"]}),
    ("extra_hosts", ["a=[::1]", "b=host-gateway"], {"ExtraHosts": ["b:host-gateway", "a:::1"]}),
    ("extra_hosts", {"a": "127.0.0.2"}, {"ExtraHosts": ["a:127.0.0.2"]}),
    ("security_opt", ["seccomp:p.json", "systempaths=unconfined"], {"SecurityOpt": ["seccomp={}"]}),
    ("sysctls", {"kernel.sem": "1", "net.ipv4.conf.eth0.forwarding": "1"}, {"Sysctls": {"kernel.sem": "1"}}),
    ("group_add", ["44"], {"GroupAdd": ["44"]}),
    ("init", True, {"Init": True}),
    ("ipc", "host", {"IpcMode": "host"}),
    ("gpus", [{"count": -1}], {"DeviceRequests": [{"Driver": ""}]}),
    ("mem_limit", "67108864", {"Memory": 67108864, "MemorySwap": 134217728}),
    ("cpus", 0.7, {"NanoCpus": 699999988}),
    ("cpuset", "0", {"CpusetCpus": "0"}),
    ("stop_signal", "SIGINT", {"StopSignal": "SIGINT"}),
    ("stop_grace_period", "1m30.5s", {"StopTimeout": 90}),
    (
        "healthcheck",
        {"timeout": "500ms", "retries": 2},
        {"Healthcheck": {"Timeout": 5 * 10**8, "Retries": 2}},
    ),
]
OPTIONS_WITH_DEFAULT = [
    ("shm_size", "1024", {"ShmSize": 1024}),
    ("runtime", "nvidia", {"Runtime": "nvidia"}),
    ("logging", {"options": {"tag": "a"}}, {"LogConfig": {"Config": {"tag": "a", "max-size": "1m"}}}),
    ("ulimits", {"core": {}}, {"Ulimits": [{"Name": "core", "Soft": 0, "Hard": 0}]}),
    ("ulimits", {"memlock": -1}, {"Ulimits": [{"Name": "memlock", "Soft": -1, "Hard": -1}]}),
]


def changed(service, fields, image=None, **engine):
    return changed_options(service, {"HostConfig": ENGINE_DEFAULTS | fields}, {"Config": image}, engine)


@pytest.mark.parametrize(("key", "value", "fields"), OPTIONS + OPTIONS_WITH_DEFAULT)
def test_option_differs_only_if_it_was_added_or_removed(key, value, fields):
    assert changed({key: value}, fields) == []
    assert changed({key: value}, {}) == [key]
    assert changed({}, fields) == ([key] if (key, value, fields) in OPTIONS else [])


def test_inherited_and_discarded_values_are_no_difference():
    for mode in ("host", "container:vpn"):
        assert changed({}, {"NetworkMode": mode, "Hostname": "web-1"}) == []
    image = {"StopSignal": "SIGQUIT", "Healthcheck": {"Interval": 10**9}}
    assert changed({"pids_limit": -1, "init": False}, image, image) == []
    limited = {"deploy": {"resources": {"limits": {"memory": "1024"}}}}
    assert changed(limited, {"Memory": 1024}) == []
    assert changed(limited, {"Memory": 0}, MemoryLimit=False) == []


def test_endpoint_needs_its_fixed_address_and_aliases():
    actual = {"IPAMConfig": {"IPv4Address": "10.0.0.2"}, "Aliases": ["app", "www"]}
    assert has_same_endpoint({"ipv4_address": "10.0.0.2", "aliases": ["www"]}, actual)
    assert not has_same_endpoint({"ipv4_address": "10.0.0.2", "aliases": ["api"]}, actual)
    assert not has_same_endpoint({}, actual)
