"""Checks the parts of the Debian package that need no build. `make test-deb` tests the package itself."""

import os
import subprocess
import sys
from importlib.metadata import Distribution, distribution
from itertools import pairwise

import pytest

from tests.support.cli.documented import ROOT
from tests.support.programs import needs

DEBIAN = ROOT / "deploy/debian"
sys.path.append(str(DEBIAN))

import metadata  # noqa: E402  needs the path above

pytestmark = needs("dpkg")


def is_older(first: str, second: str) -> bool:
    return subprocess.run(["dpkg", "--compare-versions", first, "lt", second]).returncode == 0


def test_versions_sort_in_release_order():
    history = [
        "0.2.0",
        "0.2.0.post1+gfffffff",
        "0.2.1.dev0+gfffffff",
        "0.2.1.dev0+g0000000",
        "0.2.1",
        "0.10.0.dev0+g1a2b3c4",
        "0.10.0a1",
        "0.10.0rc1",
        "0.10.0",
    ]
    versions = [
        metadata.debian_version(version, "debian12", time_s) for time_s, version in enumerate(history)
    ]
    assert [pair for pair in pairwise(versions) if not is_older(*pair)] == []


def test_package_for_a_newer_debian_is_an_upgrade():
    assert is_older(
        metadata.debian_version("0.2.0", "debian12", 0), metadata.debian_version("0.2.0", "debian13", 0)
    )


def test_copyright_quotes_bundled_licenses():
    text = metadata.copyright_file([distribution("pynacl"), distribution("dnspython")])
    assert "Dnspython Contributors" in text
    assert "Frank Denis" in text  # the author of libsodium, which PyNaCl includes


def test_copyright_refers_to_common_licenses():
    text = metadata.copyright_file([distribution("zeroconf"), distribution("aiohttp")])
    assert "/usr/share/common-licenses/LGPL-2.1" in text
    assert "TERMS AND CONDITIONS" not in text


def test_package_without_a_license_is_rejected(tmp_path):
    (tmp_path / "METADATA").write_text("Name: anonymous\nVersion: 1\n")
    with pytest.raises(SystemExit, match="anonymous has no license file"):
        metadata.copyright_file([Distribution.at(tmp_path)])


@pytest.mark.parametrize("script", ["postinst", "prerm", "postrm"])
def test_maintainer_scripts_parse(script):
    subprocess.run(["sh", "-n", DEBIAN / script], check=True)


def test_uncompiled_wheel_is_rejected(tmp_path):
    (wheel := tmp_path / "aspen_dns-0.2.0-py3-none-any.whl").touch()
    environment = os.environ | {"WHEEL_FILE": str(wheel)}
    result = subprocess.run([DEBIAN / "build.sh"], env=environment, capture_output=True, text=True)
    assert result.returncode == 1
    assert "is not a compiled wheel" in result.stderr
