"""Checks the systemd units, their supporting files and `make install` with systemd's own tools."""

import re
import subprocess
from pathlib import Path

import pytest

from aspen.base.systemd import SOCKET_NAMES
from aspen.config.sources import load_config
from aspen.identity import Identity
from tests.support.cli.documented import ROOT
from tests.support.cli.runner import Exit
from tests.support.packaging.booted import SYSTEM_PYTHON, make
from tests.support.programs import program

pytestmark = pytest.mark.thorough

SYSTEMD = ROOT / "deploy" / "systemd"
UNITS = {path.name: path.read_text() for path in SYSTEMD.iterdir() if path.suffix in (".service", ".socket")}


def tool(name: str, *arguments: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([program(name), *arguments], capture_output=True, text=True, timeout=120)


def values(unit: str, setting: str) -> list[str]:
    return re.findall(rf"^{setting}=(.*)", UNITS[unit], re.MULTILINE)


def install_files(root: Path, **more: str) -> None:
    """Install everything that `make install` does, except for the program."""
    environment = {"DESTDIR": str(root), "PATH": "/usr/bin:/bin", **more}
    subprocess.run([ROOT / "deploy" / "install.sh", "files"], env=environment, check=True)


def test_units_are_valid_and_sandboxed(tmp_path):
    install_files(tmp_path)
    for name in ("usr/local/bin/aspen", "bin/kill", "bin/sh", "usr/bin/find"):
        program = tmp_path / name
        program.parent.mkdir(parents=True, exist_ok=True)
        program.touch(0o755)
    (tmp_path / "usr/local/lib/systemd/system/aspen@one.service").symlink_to("aspen@.service")
    for unit in UNITS:
        path = f"/usr/local/lib/systemd/system/{unit}".replace("@.", "@one.")
        options = ["--root", tmp_path, "--man=no", "--recursive-errors=no"]
        result = tool("systemd-analyze", "verify", *options, path)
        assert "aspen" not in result.stderr
        if unit.endswith(".service"):
            result = tool("systemd-analyze", "security", "--offline=true", SYSTEMD / unit)
            assert float(re.search(r"exposure level for \S+: ([\d.]+)", result.stdout)[1]) <= 2.0


def test_template_unit_differs_only_by_instance_name():
    expected = (
        UNITS["aspen.service"]
        .replace("/etc/aspen/aspen.", "/etc/aspen/%i.")
        .replace("/var/lib/aspen", "/var/lib/aspen/%i")
        .replace("StateDirectory=aspen\n", "StateDirectory=aspen/%i\n")
        .replace("Description=Aspen:", "Description=Aspen node %i:")
    )
    assert UNITS["aspen@.service"].split("[Unit]")[1] == expected.split("[Unit]")[1]


def test_service_and_socket_settings():
    for setting, value in {
        "Type": "notify",
        "CapabilityBoundingSet": "CAP_NET_BIND_SERVICE",
        "AmbientCapabilities": "CAP_NET_BIND_SERVICE",
        "Restart": "always",
        "StartLimitIntervalSec": "0",
        "RestartPreventExitStatus": f"{Exit.USAGE:d} {Exit.NO_MEMBER:d}",
        "EnvironmentFile": "-/etc/aspen/aspen.env",
    }.items():
        assert values("aspen.service", setting) == [value]
    assert int(*values("aspen.service", "WatchdogSec")) > 0
    assert int(*values("aspen.service", "LimitNOFILE")) >= 65_536
    names = [name for unit in UNITS for name in values(unit, "FileDescriptorName")]
    assert sorted(names) == ["dns", "doq", "dot", "https"]
    assert set(names) <= set(SOCKET_NAMES)
    for kind in ("Datagram", "Stream"):
        assert values("aspen-dns.socket", f"Listen{kind}") == ["53"]


def test_example_settings_and_their_commented_options_are_valid(tmp_path):
    example = SYSTEMD / "aspen.toml"
    cookie = {"ASPEN_COOKIE": "0f" * 32}
    for join_method in ({"ASPEN_INIT": "true"}, {"ASPEN_AUTO_CLUSTER": "3"}, {"ASPEN_TICKET": "aspen…"}):
        loaded = load_config(config_file=example, environment=cookie | join_method, flags={})
        assert [text for text in loaded.validate() if "% full" not in text] == []
        assert loaded.config.node_id == 0  # assigned later
    shown = re.sub(r"^# (?=\[[a-z_.]+\]$|[a-z_]+ = )", "", example.read_text(), flags=re.MULTILINE)
    (everything := tmp_path / "all.toml").write_text(shown.replace("<endpoint id>", Identity.generate().z32))
    config = load_config(config_file=everything, environment=cookie, flags={}).config
    config.validate()
    assert (config.init, config.dns_server.https_config.domains) == (True, ["dns.example.com"])


def test_service_user_is_created(tmp_path):
    install_files(tmp_path)
    tool("systemd-sysusers", f"--root={tmp_path}", "aspen.conf").check_returncode()
    passwd = (tmp_path / "etc/passwd").read_text()
    user = re.search(r"^aspen:x:(\d+):.*:/var/lib/aspen:/usr/sbin/nologin$", passwd, re.M)
    assert 0 < int(user[1]) < 1_000


def test_docs_are_installed_and_data_survives_reinstall_and_uninstall(tmp_path):
    install_files(tmp_path)
    pages = (tmp_path / "usr/local/share/doc/aspen").rglob("*.md")
    link = re.compile(r"!\[.*?\]\((.+?)\)")
    pictures = [page.parent / to for page in pages for to in link.findall(page.read_text("utf-8"))]
    assert sum(picture.is_file() for picture in pictures) == len(pictures) >= 2
    (settings := tmp_path / "etc/aspen/aspen.toml").write_text("node_id = 7\n")
    (state := tmp_path / "var/lib/aspen/state-1").mkdir(parents=True)
    install_files(tmp_path)
    assert settings.with_suffix(".env").stat().st_mode & 0o777 == 0o640
    result = make("uninstall", f"DESTDIR={tmp_path}")
    assert result.returncode == 0
    assert "were kept" in result.stdout
    files = [path for path in tmp_path.rglob("*aspen*") if path.is_file()]
    assert {path.relative_to(tmp_path).parts[0] for path in files} == {"etc"}
    assert not (tmp_path / "usr/local/share/aspen").exists()
    assert (settings.read_text(), state.is_dir()) == ("node_id = 7\n", True)


def test_missing_unfinished_or_stale_preparation_is_not_installed(tmp_path):
    lib = tmp_path / "usr/local/lib"
    (installed := lib / "aspen/bin").mkdir(parents=True)

    def refusal() -> str:
        result = make("install-prepared", f"DESTDIR={tmp_path}")
        assert result.returncode == 2
        assert installed.is_dir()
        return result.stderr

    assert "Nothing is prepared" in refusal()
    (lib / "aspen.new").mkdir()
    assert "Nothing is prepared" in refusal()
    (lib / "aspen.prepared").mkdir()
    (lib / "aspen.prepared/source-version").write_text("0.0.1\n")
    assert "Version 0.0.1 is prepared, but the source has version" in refusal()
    assert make("uninstall", f"DESTDIR={tmp_path}").returncode == 0
    assert list(lib.iterdir()) == []


def test_production_guide_needs_only_installed_files(tmp_path):
    install_files(tmp_path, PREFIX="/usr")
    guide = (ROOT / "docs/how-to/production.md").read_text("utf-8")
    paths = re.findall(r"/(usr/share/aspen[\w./]*)", guide)
    assert paths
    assert [path for path in paths if not (tmp_path / path).exists()] == []
    assert "deploy/" not in guide


def test_units_use_the_install_prefix(tmp_path):
    install_files(tmp_path, PREFIX="/opt/aspen")
    unit = (tmp_path / "opt/aspen/lib/systemd/system/aspen.service").read_text()
    assert "ExecStart=/opt/aspen/bin/aspen node run" in unit
    assert "/usr/local" not in unit


def test_python_unreadable_by_the_service_is_rejected(tmp_path):
    (python := tmp_path / "python3").touch(0o755)
    script = f'case "$2" in *realpath*) echo /home/me/python;; *) exec {SYSTEM_PYTHON} "$@";; esac'
    python.write_text(f"#!/bin/sh\n{script}\n")
    result = make("install", f"DESTDIR={tmp_path}", f"PYTHON={python}")
    assert result.returncode == 2
    assert "which is under /root or /home" in result.stderr


def test_older_python_is_rejected(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.version_info = (3, 14, 9)\n")
    result = make("install", f"DESTDIR={tmp_path}", f"PYTHON={SYSTEM_PYTHON}", f"PYTHONPATH={tmp_path}")
    assert result.returncode == 2
    assert "Aspen needs Python 3.15 or newer" in result.stderr
