"""Checks that every code block in the README and the manual is run or parsed by a test.

The `sh` blocks of a page run in order against a three-node cluster, with only the ports replaced. A block
that needs more, such as its own machine or another server, has a dedicated test. An HTML comment above the
block names that test:

    <!-- run by: tests/…::test_… -->     the test gets the block from `blocks_for(request)`
    <!-- run by: .ci/run -->             CI runs the block, which includes the test suite

A configuration in a guide always has such a test, which starts a node from it. Other blocks must parse,
unless they are marked `text` or have no language.
"""

import ast
import json
import re
import shlex
import tomllib
from configparser import ConfigParser

import pytest
import typer
import yaml

from aspen.cli.root import app
from tests.support.cli.documented import (
    PAGES,
    ROOT,
    allocate_port_ranges,
    blocks,
    commands_run_by_ci,
    run,
    running_cluster,
)
from tests.support.programs import require

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

ALL = [block for page in PAGES for block in blocks(page)]
TO_RUN = [block for block in ALL if block.language == "sh" and not block.how]


@pytest.fixture(scope="module")
def run_with_cluster(tmp_path_factory):
    """Return a function that runs a block. All pages share one cluster, because it is slow to start."""
    require("dig", "curl")
    directory = tmp_path_factory.mktemp("documented")
    ports = allocate_port_ranges()
    with running_cluster(directory, ports):
        yield lambda script: run(script, directory, ports)


@pytest.mark.slow
@pytest.mark.parametrize("page", sorted({block.name for block in TO_RUN}))
def test_page_commands_run_in_order(page, run_with_cluster):
    for block in TO_RUN:
        if block.name == page:
            run_with_cluster(block.code)


def test_every_block_is_found_and_none_is_exempt():
    fences = sum(len(re.findall(r"^\s*```", page.read_text("utf-8"), re.MULTILINE)) for page in PAGES)
    assert 2 * len(ALL) == fences > 60
    assert [f"{block.name}: {block.what}" for block in ALL if block.how == "not run"] == []


def test_every_configuration_in_a_guide_is_run():
    guides = [block for block in ALL if block.name.startswith(("how-to/", "tutorials/"))]
    assert [block.name for block in guides if block.language in ("toml", "ini") and not block.how] == []


def test_run_by_marks_name_a_test_that_uses_the_block():
    for block in (block for block in ALL if block.how == "run by"):
        file, _, name = block.what.partition("::")
        text = (ROOT / file).read_text("utf-8")
        if file == ".ci/run":
            for line in block.code.splitlines():
                assert line.partition(" #")[0].rstrip() in commands_run_by_ci()
        else:
            test = re.search(rf"def {name}\(.*?(?=^\S\w|\Z)", text, re.MULTILINE | re.DOTALL)
            assert test, f"there is no {block.what}"
            assert re.search(r"\(request\b", test[0].partition("):\n")[2]), block.what


def test_other_blocks_parse():
    def crontab(code: str) -> None:
        assert all(len(line.split(maxsplit=5)) == 6 for line in code.splitlines())

    readers = {
        "crontab": crontab,
        "json": json.loads,
        "toml": tomllib.loads,
        "ini": lambda code: ConfigParser(strict=False, interpolation=None).read_string(code),
        "yaml": yaml.safe_load,
        "python": ast.parse,
    }
    for block in ALL:
        if block.language not in ("sh", "text", ""):
            readers[block.language](block.code)


def test_documented_commands_and_options_exist():
    """This also covers blocks whose own tests are skipped on this machine."""
    pages = (
        "reference/configuration.md",
        "reference/data-directory.md",
        "tutorials/public-domain.md",
        "how-to/access-control.md",
        "how-to/discovery.md",
        "how-to/rotate-secrets.md",
        "how-to/troubleshoot.md",
        "how-to/upgrade.md",
        "how-to/install.md",
        "how-to/production.md",
        "how-to/backup.md",
        "how-to/membership.md",
        "how-to/pkarr.md",
    )
    script = "".join(block.code for block in ALL if block.language == "sh" and block.name in pages)
    lines = re.findall(r"^aspen ([^#\n]*)", script.replace("\\\n", " "), re.M)
    root = typer.main.get_command(app)
    assert len(lines) > 10
    for line in lines:
        command = root
        words = shlex.split(re.sub(r"<[^>]*>|…", "x", line).replace("|", " "))
        while words and hasattr(command, "commands"):
            command = command.commands[words.pop(0)]
        valid_options = {"--help", *(option for parameter in command.params for option in parameter.opts)}
        used_options = {word.partition("=")[0] for word in words if word.startswith("--")}
        assert used_options <= valid_options or command.context_settings.get("ignore_unknown_options"), line
