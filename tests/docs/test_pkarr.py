"""Runs the examples of docs/how-to/pkarr.md against a node, and checks the settings there and in iroh.md."""

import asyncio
import re
import tomllib
from collections.abc import Iterator

import pytest

from aspen.base.z32 import decode_key
from aspen.config import setting_types
from tests.support.cli.documented import ROOT, blocks_for, run
from tests.support.programs import needs

pytestmark = pytest.mark.slow

DOCUMENT = "".join((ROOT / "docs/how-to" / page).read_text("utf-8") for page in ("pkarr.md", "iroh.md"))


def blocks(kind: str) -> list[str]:
    return re.findall(rf"```{kind}\n(.*?)```", DOCUMENT, flags=re.DOTALL)


@needs("curl")
def test_documented_commands_work(request, single_node, tmp_path):
    printed = [run(block, tmp_path, single_node.ports) for block in blocks_for(request)["how-to/pkarr.md"]]
    assert "signature verified" in printed[0]
    assert "answer 1 of 1: " in printed[1]
    assert "deleted all records of" in printed[2]
    key = printed[0].splitlines()[0]
    assert single_node.request("GET", f"/pkarr/{key}").status == 404


def setting_names(table: dict, prefix: str = "") -> Iterator[str]:
    for name, value in table.items():
        if isinstance(value, dict):
            yield from setting_names(value, f"{prefix}{name}.")
        else:
            yield prefix + name


def test_settings_on_the_pages_exist():
    types = setting_types()
    for block in blocks("toml"):
        assert set(setting_names(tomllib.loads(block))) <= types.keys()


def test_python_example_fetches_a_packet(single_node, tmp_path):
    script = "aspen pkarr publish --key bob.key '@ A 192.0.2.1' >/dev/null; aspen pkarr show bob.key"
    key = run(script, tmp_path, single_node.ports).strip()
    (code,) = blocks("python")
    example = {}
    exec(code, example)
    url = f"http://127.0.0.1:{single_node.ports['http']}/pkarr"
    assert asyncio.run(example["fetch_packet"](url, decode_key(key))).z32 == key
