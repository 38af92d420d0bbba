"""Small repositories for apt and dnf in a folder of a host, with packages that the tests make up."""

import shlex
import shutil
from collections.abc import Mapping

from tests.hosts.downloads import dnf_packages
from tests.hosts.nspawn_hosts import NspawnHost

NO_FILES: Mapping[str, str] = {}
INDEX = """\
for suite in stable stable-security; do
  cd /srv/apt; list=dists/$suite/main/binary-amd64/Packages; mkdir -p pool/$suite $(dirname $list)
  for deb in $(find pool/$suite -name '*.deb'); do
    dpkg-deb -f $deb; echo "Filename: $deb"; echo "Size: $(stat -c%s $deb)"
    echo "SHA256: $(sha256sum <$deb | cut -c1-64)"; echo
  done >$list
  printf 'Suite: %s\\nDate: Sat, 01 Jan 2022 00:00:00 UTC\\nComponents: main\\nSHA256:\\n %s %s %s\\n' \\
    $suite $(sha256sum <$list | cut -c1-64) $(stat -c%s $list) main/binary-amd64/Packages >dists/$suite/Release
  touch -d 2022-01-01 $list dists/$suite/Release
done
"""
"""The dates are old, as those of a server on which nothing has changed for long."""
ADVISORY = """\
<update from="test" status="stable" type="security" version="1"><id>TEST-{name}</id><title>fix</title><pkglist><collection>
<package name="{name}" version="{version}" release="1" epoch="0" arch="noarch"><filename>{name}.rpm</filename></package>
</collection></pkglist></update>
"""


class AptRepository:
    """The only source of a host's apt, which still has the lists of Debian. `add` makes a package, `publish` lists all
    that were made."""

    def __init__(self, host: NspawnHost) -> None:
        self._host = host
        self._script = ""
        sources = (
            f"deb [trusted=yes] copy:/srv/apt {suite} main\n" for suite in ("stable", "stable-security")
        )
        host.write("etc/apt/sources.list", "".join(sources))
        (host.root / "srv/apt").mkdir(parents=True, exist_ok=True)

    def add(
        self,
        name: str,
        version: str,
        files: Mapping[str, str] = NO_FILES,
        *,
        fields: str = "",
        security: bool = False,
        installed: bool = False,
    ) -> None:
        """Files in /etc count as settings. `fields` are further lines of the control file."""
        folder = f"srv/build/{name}-{version}"
        control = f"Package: {name}\nVersion: {version}\nArchitecture: all\nMaintainer: tests\n{fields}Description: test\n"
        settings = "".join(f"/{path}\n" for path in files if path.startswith("etc/"))
        for path, text in {"DEBIAN/control": control, "DEBIAN/conffiles": settings, **files}.items():
            self._host.write(f"{folder}/{path}", text)
            (self._host.root / folder / path).chmod(0o755 if text.startswith("#!") else 0o644)
        pool = f"/srv/apt/pool/stable{'-security' * security}"
        self._script += f"mkdir -p {pool}; dpkg-deb -Znone -b /{folder} {pool}/{name}-{version}.deb\n"
        self._script += f"dpkg -i {pool}/{name}-{version}.deb\n" * installed

    def publish(self) -> None:
        script, self._script = self._script, ""
        self._host.output(f"set -e\n{script}{INDEX}")


class DnfRepository:
    """The same for dnf. It installs dnf, and has the host call itself a relative of Fedora."""

    def __init__(self, host: NspawnHost) -> None:
        self._host = host
        self._script = self._advisories = ""
        shutil.copytree(dnf_packages(), host.root / "srv/dnf-debs")
        host.output(
            "for deb in /srv/dnf-debs/*.deb; do dpkg-deb --fsys-tarfile $deb | tar -xC / --keep-directory-symlink; done; "
            "ldconfig; rm /etc/os-release"
        )
        host.write("etc/os-release", 'ID=rocky\nID_LIKE="rhel fedora"\nPRETTY_NAME="Debian with dnf"\n')
        host.write("etc/rpm/macros", "%_dbpath /var/lib/rpm\n")
        host.write("etc/dnf/vars/releasever", "9\n")
        host.write("etc/yum.repos.d/tests.repo", "[tests]\nname=tests\nbaseurl=file:///srv/rpm\ngpgcheck=0\n")

    def add(
        self,
        name: str,
        version: str,
        files: Mapping[str, str] = NO_FILES,
        *,
        fields: str = "",
        security: bool = False,
        installed: bool = False,
    ) -> None:
        head = f"Name: {name}\nVersion: {version}\nRelease: 1\nSummary: test\nLicense: MIT\nBuildArch: noarch\n{fields}"
        put = "| install -D /dev/stdin %{buildroot}"
        make = (f"printf %%s {shlex.quote(text)} {put}/{path}\n" for path, text in files.items())
        listed = "".join(f"{'%config ' * path.startswith('etc/')}/{path}\n" for path in files)
        self._host.write(
            f"srv/build/{name}-{version}.spec",
            f"{head}%description\n%install\n{''.join(make)}%files\n{listed}",
        )
        options = "--define '_rpmdir /srv/rpm' --define '__os_install_post %{nil}'"
        self._script += f"rpmbuild -bb --quiet {options} /srv/build/{name}-{version}.spec\n"
        self._script += f"rpm -i /srv/rpm/noarch/{name}-{version}-1.noarch.rpm\n" * installed
        self._advisories += ADVISORY.format(name=name, version=version) * security

    def publish(self) -> None:
        script, self._script = self._script, ""
        self._host.write("srv/build/updateinfo.xml", f"<updates>{self._advisories}</updates>")
        index = "createrepo_c -q /srv/rpm; modifyrepo_c /srv/build/updateinfo.xml /srv/rpm/repodata"
        self._host.output(f"set -e\n{script}{index}")
