"""The commands of docs/how-to/pkarr.md, run as they stand against a node."""

import re
import shutil
import tomllib

import pytest

from aspen.config import setting_types
from tests.support.cli.documented import ROOT, blocks_for, run

DOCUMENT = (ROOT / "docs" / "how-to/pkarr.md").read_text("utf-8")


def blocks(kind: str) -> list[str]:
    return re.findall(rf"```{kind}\n(.*?)```", DOCUMENT, flags=re.DOTALL)


@pytest.mark.long
@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
def test_the_commands_do_what_the_page_says(request, node, tmp_path):
    printed = [run(block, tmp_path, node.ports) for block in blocks_for(request)["how-to/pkarr.md"]]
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
