"""Runs a guide's `aspen` commands in this process, and compares their output with what the guide shows."""

import shlex
from itertools import zip_longest

from tests.support.cli.documented import ROOT, blocks
from tests.support.cli.runner import aspen


def _normalized_lines(text: str) -> set[str]:
    """Return the lines with single spaces, because tables are aligned only on a terminal."""
    return {" ".join(line.split()) for line in text.splitlines()}


def follow_guide(page: str, scripts: list[str]) -> None:
    """Run these blocks of a page. If a `text` block follows one of them, its lines must be in the output."""
    page_blocks = blocks(ROOT / "docs" / page)
    for block, following in zip_longest(page_blocks, page_blocks[1:]):
        if block.code not in scripts:
            continue
        output = "".join(aspen(*shlex.split(line)[1:]).output for line in block.code.splitlines())
        if following is not None and following.language == "text":
            assert _normalized_lines(following.code) <= _normalized_lines(output), output
