"""`aspen config check` and `doctor` read a file as the unit does that starts a node with it."""

import json
from collections.abc import Callable

import pytest
from typer.testing import Result

from aspen.cli.node.installed import unit_of

Aspen = Callable[..., Result]


@pytest.fixture
def settings(tmp_path, monkeypatch):
    """Of a node whose unit, as systemctl shows it, gives it a cookie and a data directory."""
    file, secrets, systemctl = tmp_path / "two.toml", tmp_path / "two.env", tmp_path / "bin" / "systemctl"
    file.write_text("node_id = 2\n")
    secrets.write_text("# the cluster's secret\nASPEN_COOKIE='0123456789abcdef0123456789abcdef'\n\n")
    argv = f"/bin/aspen node run --config {file} --data-dir {tmp_path}/state --dns-port 53 --disable-mdns"
    told = (
        f"ExecStart={{ path=/usr/local/bin/aspen ; argv[]={argv} ; ignore_errors=no ; pid=0 }}\n"
        'Environment=ASPEN_HOST=127.0.0.1 "OTHER=two words"\n'
        f"EnvironmentFiles={secrets} (ignore_errors=yes)\n"
        f"EnvironmentFiles={tmp_path}/absent.env (ignore_errors=yes)"
    )
    systemctl.parent.mkdir()
    systemctl.write_text(f"#!/bin/sh\n[ \"$4\" != aspen@two.service ] || cat <<'END'\n{told}\nEND\n")
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", f"{systemctl.parent}:/usr/bin:/bin")
    monkeypatch.setenv("ASPEN_HTTP_ADDR", "127.0.0.1:1")  # of this shell, and not of the unit
    return file


def test_a_unit_s_environment_and_flags_count(settings, aspen):
    told = json.loads(aspen("config", "check", str(settings), "--json").stdout)
    assert (told["unit"], told["still_needed"]) == ("aspen@two.service", [])
    values = {name: each["value"] for name, each in told["settings"].items()}
    assert values == {
        "cookie": "(secret)",
        "data_dir": str(settings.parent / "state"),
        "dns_port": 53,
        "host": "127.0.0.1",
        "iroh.enable_mdns": False,
        "node_id": 2,
    }
    shown = aspen("config", "check", str(settings)).stdout
    assert "Read as aspen@two.service does" in shown
    assert "still needed" not in shown


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("ASPEN_ADMIN_TOKEN=with#hash and blanks ", "with#hash and blanks"),
        ("  ASPEN_ADMIN_TOKEN = don't", "don't"),
        ("ASPEN_ADMIN_TOKEN='one ''two'", "one two"),
        ('ASPEN_ADMIN_TOKEN="a \\"word\\""', 'a "word"'),
        ("ASPEN_ADMIN_TOKEN=one\\\ntwo", "onetwo"),
        (";ASPEN_ADMIN_TOKEN=1\n#ASPEN_ADMIN_TOKEN=2\nASPEN_ADMIN_TOKEN=", ""),
    ],
)
def test_an_environment_file_is_read_as_systemd_does(settings, line, value):
    settings.with_suffix(".env").write_text(line)
    unit = unit_of(settings)
    assert unit is not None
    assert unit.environment["ASPEN_ADMIN_TOKEN"] == value


def test_another_file_is_no_unit_s(settings):
    other = settings.with_name("three.toml")
    other.touch()
    assert unit_of(other) is None
    assert unit_of(None) is None


def test_without_systemd_there_is_no_unit(settings, monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert unit_of(settings) is None
