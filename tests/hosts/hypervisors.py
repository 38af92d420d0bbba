"""Installs LXC and libvirt on a test host, and creates tiny guests."""

import shutil

from tests.hosts.downloads import guest_packages
from tests.hosts.nspawn_hosts import NspawnHost

# A test host is itself a container, without AppArmor, bridges or control of cgroups.
FILES = {
    "etc/lxc/default.conf": "lxc.net.0.type = empty\nlxc.apparmor.profile = unconfined\n",
    "etc/default/lxc-net": 'USE_LXC_BRIDGE="false"\n',
    "etc/default/libvirt-guests": "SHUTDOWN_TIMEOUT=20\n",
    "etc/libvirt/qemu.conf": (
        'namespaces = []\nsecurity_driver = "none"\ncgroup_controllers = []\nremember_owner = 0\n'
    ),
}
DOMAIN = """\
<domain type='qemu'>
  <name>{name}</name>
  <memory unit='MiB'>16</memory>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    <disk type='file'><source file='/srv/{name}.img'/><target dev='hda'/></disk>
    <controller type='usb' model='none'/><memballoon model='none'/>
  </devices>
</domain>
"""
BOOT_CODE = (
    "ba0206 b80001 ef"  # enable ACPI's power button
    "ba0006 fb f4 ed f6c401 74f8"  # sleep until the button is pressed
    "ba0406 b80020 ef f4"  # power off
)
"""The whole operating system of a test VM, as 16-bit x86 code."""


def install_hypervisors(host: NspawnHost) -> None:
    shutil.copytree(guest_packages(), host.root / "srv/debs")
    for name, text in FILES.items():
        host.write(name, text)
    dpkg = "DEBIAN_FRONTEND=noninteractive dpkg --force-confold --force-unsafe-io --force-depends"
    host.output(f"{dpkg} -i /srv/debs/*.deb")


def create_container(host: NspawnHost, name: str, settings: str = "lxc.start.auto = 1") -> None:
    host.output(f"lxc-create -t busybox {name} && echo '{settings}' >>/var/lib/lxc/{name}/config")
    host.output(f"lxc-start {name}")


def create_vm(host: NspawnHost, name: str) -> None:
    boot_sector = bytes.fromhex(BOOT_CODE).ljust(510, b"\0") + b"\x55\xaa"
    (host.root / f"srv/{name}.img").write_bytes(boot_sector.ljust(1 << 20, b"\0"))
    host.write(f"srv/{name}.xml", DOMAIN.format(name=name))
    host.output(f"virsh define /srv/{name}.xml && virsh autostart {name} && virsh start {name}")
