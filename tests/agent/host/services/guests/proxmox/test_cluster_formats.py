"""Parsers of Proxmox's files, on text that was written by hand from the formats in its source."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.host.services.guests.proxmox.cluster_formats import (
    GuestConfig,
    Sample,
    parse_guest_config,
    parse_guest_list,
    parse_ha_resources,
    parse_ha_states,
    parse_samples,
)

CONFIG = """#lock%3A not a setting
name: shop
onboot: 1
parent: before-upgrade
startup: order=2,up=45

[PENDING]
onboot: 0

[before-upgrade]
name: old-shop
lock: snapshot
template: 1
"""
VERSION_8 = "pve2.3-vm/100:50:shop:running:0:1800000000:4:0.5:4096:1024:0:0:1:2:3:4\n"
VERSION_9 = "pve-vm-9.0/100:60:shop:paused:0:1800000010:4:2.5e-01:4096:2048:0:0:1:2:3:4:3000:0:0:0:0:0:0\n"
OTHERS = """pve2-node/100:9:c:1800000000:0.1:8:0.1:0:1:1:1:1:1:1:1:1
pve2.3-vm/101:0:spare:stopped:0:1800000000:1:U:512:U:0:0:U:U:U:U
pve2.3-vm/102:7:truncated
pve2.3-vm/200:50:elsewhere:running:0:1800000000:4:0.5:4096:1024:0:0:1:2:3:4
"""


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_snapshots_and_pending_changes_are_not_the_configuration(newline):
    assert parse_guest_config(CONFIG.replace("\n", newline)) == GuestConfig("shop", True, False, "", 45)


@pytest.mark.parametrize("lines", [VERSION_8 + VERSION_9, VERSION_9 + VERSION_8])
def test_sample_of_version_9_wins_and_unknown_values_are_none(lines):
    assert parse_samples(lines + OTHERS, {"100", "101", "102"}) == {
        "100": Sample(1800000010, "paused", 60, 1.0, 2048),
        "101": Sample(1800000000, "stopped", 0, None, None),
    }


@given(st.lists(st.sampled_from(["U", "", "nan", "inf", "-1", "1e400", "7", "²"]), min_size=8, max_size=11))
def test_implausible_numbers_are_unknown(values):
    for sample in parse_samples(f"pve-vm-9.0/1:{':'.join(values)}", {"1"}).values():
        assert {sample.at_s, sample.uptime_s, sample.mem_bytes, sample.used_cores} <= {None, 7, 49}


def test_ha_resource_should_run_by_default():
    text = "vm: 100\n\tcomment state stopped\n\nct: 101\n\tstate stopped\n\nvm:102\n\tstate ignored\n"
    assert parse_ha_resources(text) == {"100": True, "101": False}


def test_new_node_has_no_guests_and_no_ha_status():
    assert parse_guest_list('{\n"version": 1\n}\n') == parse_ha_states("") == parse_ha_states("{}") == {}
