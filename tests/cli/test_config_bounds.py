"""Configurations larger than anybody's: refused with the cause, after little work and in few words."""

import difflib
import json
from pathlib import Path
from typing import Any

import pytest

from aspen.config import ClusterBootstrapConfig
from aspen.config.joined import JOINED_FILE, read_joined
from aspen.config.sources import load_config
from aspen.dns.client import system_servers
from aspen.errors import ConfigError, IdentityError
from aspen.identity import Identity
from aspen.limits import (
    CONFIG_FILE_BYTES,
    CONFIG_KEY_PARTS,
    CONFIG_LIKE_NAMED,
    CONFIG_SHOWN_CHARS,
    CONFIG_TEXT_CHARS,
    SECRET_FILE_BYTES,
)

_KEY = "a." * CONFIG_KEY_PARTS + "a"
_SAID_CHARS = 3 * CONFIG_SHOWN_CHARS


def refused(folder: Path, toml: str, environment: dict[str, str] | None = None) -> tuple[str, ...]:
    (file := folder / "aspen.toml").write_text(toml)
    with pytest.raises(ConfigError) as caught:
        load_config(config_file=file, environment=environment or {}, flags={}).validate()
    assert len(str(caught.value)) < len(caught.value.problems) * (_SAID_CHARS + len(str(file)))
    return caught.value.problems


@pytest.mark.parametrize(
    ("toml", "says"),
    [
        ("#" * (CONFIG_FILE_BYTES + 1), f"it is longer than {CONFIG_FILE_BYTES} bytes"),
        ("a = " + "[" * 5_000, "nested too deeply"),
        ("a = " + "{a=" * 5_000, "nested too deeply"),
        (f"\n{_KEY} = 1", "words are joined by dots (at line 2)"),
        ("[" + _KEY.replace("a", " 'b' ") + "]", "words are joined by dots (at line 1)"),
        ("node_id = " + "9" * 5_000, "not TOML"),
        ("node_id = [" + "'abc', " * 10_000 + "]", "is not a whole number"),
        (f"{'a' * 100_000} = 1", "no such setting: aaa"),
        (f'data_dir = "{"x" * (CONFIG_TEXT_CHARS + 1)}"', f"longer than {CONFIG_TEXT_CHARS} characters"),
        (f'data_dir = "{"x" * CONFIG_TEXT_CHARS}"', "File name too long"),
        (f'peers = ["{"x" * CONFIG_TEXT_CHARS}"]', "is not <node id>@<endpoint id>"),
    ],
)
def test_what_nobody_writes_is_refused_in_few_words(toml, says, tmp_path):
    assert any(says in problem for problem in refused(tmp_path, toml))


def test_of_many_unknown_settings_the_first_are_named(tmp_path, monkeypatch):
    looked_up: list[str] = []
    find = difflib.get_close_matches

    def counted(name: str, *arguments: Any, **options: Any) -> list[str]:
        looked_up.append(name)
        return find(name, *arguments, **options)

    monkeypatch.setattr(difflib, "get_close_matches", counted)
    problems = refused(tmp_path, "".join(f"nod_id{n} = 1\n" for n in range(5_000)))
    assert "no such setting: nod_id0 (did you mean node_id?)" in problems[0]
    assert problems[-1].endswith(f"{5_000 - CONFIG_LIKE_NAMED} more unknown settings")
    assert len(problems) == CONFIG_LIKE_NAMED + 1
    assert len(looked_up) == CONFIG_LIKE_NAMED
    problems = refused(tmp_path, "", {f"ASPEN_X{n}": "1" for n in range(5_000)})
    assert len(problems) == CONFIG_LIKE_NAMED + 1
    assert len(looked_up) == 2 * CONFIG_LIKE_NAMED


def test_of_many_entries_that_can_not_be_used_the_first_are_named(tmp_path):
    toml = 'cookie = "of the tests of bounds"\nnode_id = 1\npeers = [' + "'x', " * 5_000 + "]\n"
    problems = refused(tmp_path, f"data_dir = '{tmp_path}/node'\n" + toml)
    assert len(problems) == CONFIG_LIKE_NAMED + 1
    assert problems[-1] == f"peers: {5_000 - CONFIG_LIKE_NAMED} more problems like these"


def test_files_beside_the_configuration_have_bounds_too(tmp_path):
    (key := tmp_path / "key").write_text("0" * (SECRET_FILE_BYTES + 1))
    with pytest.raises(IdentityError, match=f"longer than {SECRET_FILE_BYTES} bytes"):
        Identity.load(key)
    (joined := tmp_path / JOINED_FILE).write_text("#" * (CONFIG_FILE_BYTES + 1))
    with pytest.raises(ConfigError, match=f"longer than {CONFIG_FILE_BYTES} bytes"):
        read_joined(tmp_path)
    joined.write_text("node_id = " + "[" * 5_000)
    with pytest.raises(ConfigError, match="nested too deeply"):
        read_joined(tmp_path)
    (resolv := tmp_path / "resolv.conf").write_text("nameserver 192.0.2.1\n" * 100_000)
    assert system_servers(resolv) == []


def test_a_file_of_the_full_size_is_read(tmp_path):
    text = f"data_dir = '{tmp_path}/node'\n"
    (file := tmp_path / "aspen.toml").write_text(text + "#" * (CONFIG_FILE_BYTES - len(text)))
    config: ClusterBootstrapConfig = load_config(config_file=file, environment={}, flags={}).config
    assert config.data_path == tmp_path / "node"


def test_a_long_list_is_shown_in_part_and_told_whole(tmp_path, aspen):
    networks = [f"10.{n // 256}.{n % 256}.0/24" for n in range(10_000)]
    (file := tmp_path / "aspen.toml").write_text(
        f"data_dir = '{tmp_path}/node'\n[dns_server]\nquery_acl = {json.dumps(networks)}\n"
    )
    shown = aspen("config", "check", str(file))
    assert shown.exit_code == 0, shown.stderr
    assert networks[0] in shown.stdout
    assert networks[5_000] not in shown.stdout
    told = json.loads(aspen("config", "check", str(file), "--json").stdout)
    assert told["settings"]["dns_server.query_acl"]["value"] == networks
