"""README.md in this folder names tests, scripts and mutations: each of them exists."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
SCRIPTS = Path(__file__).parent / "scripts"
DOCUMENT = Path(__file__).with_name("README.md").read_text("utf-8")
BUGS = DOCUMENT.split("\n## Real bugs of real systems\n")[1]
ROW = re.compile(r"^\| (?!what |bug |script |-)(.+) \|$", re.MULTILINE)


def defined(pattern: str, folder: Path) -> set[str]:
    sources = (path.read_text("utf-8") for path in folder.rglob("*.py"))
    return {name for source in sources for name in re.findall(pattern, source, re.MULTILINE)}


def test_every_test_it_names_exists():
    named = set(re.findall(r"`(test_\w+)`", DOCUMENT))
    assert len(named) > 30
    assert named <= defined(r"^(?:async )?def (test_\w+)\(", TESTS)


def test_it_names_every_script_and_no_other():
    named = set(re.findall(r"`(\w+\.txt)`", DOCUMENT))
    assert named == {path.name for path in SCRIPTS.iterdir()}


def test_every_name_of_the_checklist_has_a_test_or_a_script():
    checklist = DOCUMENT.split("\n## What is tested, by name\n")[1]
    for row in ROW.findall(checklist):
        assert re.search(r"`(test_\w+|\w+\.txt)`", row), row


def test_every_real_bug_has_a_mutation():
    named = [re.findall(r"`(\w+)`", row)[-1] for row in ROW.findall(BUGS)]
    assert len(named) == 15
    assert set(named) <= defined(r"^def (\w+)\(", TESTS / "sim")
