"""The commands of docs/pkarr.md, run as they stand against a node."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from documented import blocks_for

from aspen.config import setting_types

DOCUMENT = (Path(__file__).parents[2] / "docs" / "pkarr.md").read_text("utf-8")


def blocks(kind: str) -> list[str]:
    return re.findall(rf"```{kind}\n(.*?)```", DOCUMENT, flags=re.DOTALL)


@pytest.mark.long
@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
def test_the_commands_do_what_the_page_says(request, single, tmp_path):
    (node,), printed = single, []
    environment = os.environ | {"ASPEN_ADDR": node.addr}
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    for block in blocks_for(request)["pkarr.md"]:
        command = ["bash", "-euo", "pipefail", "-c", block.replace("http://127.0.0.1:8080", node.addr)]
        printed.append(subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=60))
    assert "signature verified" in printed[0]
    assert "answer 1 of 1: " in printed[1]
    assert "has no records any more" in printed[2]
    key = printed[0].splitlines()[0]
    assert node.request("GET", f"/pkarr/{key}").status == 404


def test_the_settings_and_imports_on_the_page_exist():
    types = setting_types()
    for block in blocks("toml"):
        for section, values in tomllib.loads(block).items():
            assert {f"{section}.{name}" for name in values} <= types.keys()
    (code,) = blocks("python")
    exec(code, {})
