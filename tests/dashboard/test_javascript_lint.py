"""`make lint` checks new JavaScript modules, and leaves the listed ones alone."""

import shutil
import subprocess
import sys

import pytest

from tests.support import REPOSITORY
from tests.support.network_namespace import machine_network
from tests.support.programs import needs

pytestmark = [pytest.mark.slow, needs("make", "npm")]

TOOLS = "scripts/javascript"
CORRECT = """import "./dom.js";

/** @param {string} title */
export function setTitle(title) {
  document.title = title.trim();
}
"""


@pytest.fixture
def lint(tmp_path):
    """Return a function that adds a module to a copy of the dashboard, and checks the copy."""
    with machine_network():
        subprocess.run(["make", f"{TOOLS}/node_modules/.installed"], cwd=REPOSITORY, check=True)
    shutil.copytree(REPOSITORY / "aspen/dashboard", tmp_path / "aspen/dashboard")

    def lint(source: str) -> subprocess.CompletedProcess[str]:
        (tmp_path / "aspen/dashboard/added.js").write_text(source)
        command = [sys.executable, REPOSITORY / TOOLS / "lint.py", tmp_path]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True)

    return lint


def test_correct_module_may_import_an_unchecked_one(lint):
    done = lint(CORRECT)
    assert done.returncode == 0, done.stdout


def test_both_tools_report_errors_in_a_new_module(lint):
    done = lint(CORRECT.replace("title.trim();", "title.toFixed();\n  const unused = 1;"))
    assert done.returncode == 1
    assert "no-unused-vars" in done.stdout
    assert "Property 'toFixed' does not exist on type 'string'" in done.stdout


def test_every_unchecked_module_exists():
    """Otherwise, a new module could take the name of a deleted one and escape the checks."""
    _comment, *unchecked = (REPOSITORY / TOOLS / "unchecked.txt").read_text().splitlines()
    assert [name for name in unchecked if not (REPOSITORY / name).exists()] == []
