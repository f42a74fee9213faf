"""Every name that the previous release's manual shows still exists, unless it was removed deliberately.

A line of `names.txt` has a command, route, Python name, section of settings or metric, followed by its
options, parameters, fields or labels. After a release, this command writes the file anew:

    python -m tests.released.test_names
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from typer.main import get_command

from aspen.cli.root import app
from tests.support import REPOSITORY

NAMES = Path(__file__).with_name("names.txt")
SEPARATOR = " | "
HEADING = re.compile(r"^#+ (.*)\n", re.M)
FIRST_CELL = re.compile(r"^\| `([^`]+)` \|", re.M)
COMMON_PARAMETER = re.compile(r"\[`([-\w]+)`\]\(#common-parameters\)")
SIGNATURE = re.compile(r"\A\s*```\w+\n(.*?)```", re.S)
PARAMETER = re.compile(r"(?:^|[(,])\s*(\w+):", re.M)
METRIC = re.compile(r"^\| `(\w+)` \| (?:counter|gauge|histogram|summary) \|([^|]*)\|", re.M)
LOG_EVENT = re.compile(r"log\.(?:debug|info|warning|error|exception|critical)\(\s*\"(\w+_\w+)\"")

Names = dict[str, set[str]]
Found = Iterator[tuple[str, list[str]]]


def test_every_documented_name_exists():
    existing = existing_names()
    missing = []
    for line in NAMES.read_text("utf-8").splitlines():
        name, *parts = line.split(SEPARATOR)
        if name in existing:
            missing += [f"{name}: {part}" for part in parts if part not in existing[name]]
        else:
            missing.append(name)
    assert not missing, "Bring these back, or add an upgrade step and edit names.txt:\n" + "\n".join(missing)


def existing_names() -> Names:
    """Return the current names. Other tests make sure that the reference pages match the code."""
    names: Names = defaultdict(set)
    found = [
        *commands("aspen", app if hasattr(app, "params") else get_command(app)),
        *entries("http-api.md"),
        *entries("python-api.md"),
        *entries("configuration.md"),
        *metrics(),
        ("log events", log_events()),
    ]
    for name, parts in found:
        names[name].update(parts)
    return names


def commands(path, command) -> Found:
    """Yield a command and those below it, with their options. Hidden ones count, because they work."""
    options = [each for each in command.params if each.param_type_name == "option"]
    yield path, [name for each in options for name in (*each.opts, *each.secondary_opts)]
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from commands(f"{path} {name}", command.get_command(None, name))


def reference(page: str) -> str:
    return (REPOSITORY / "docs/reference" / page).read_text("utf-8")


def sections(page: str) -> Iterator[tuple[str, str]]:
    _, *pieces = HEADING.split(reference(page))
    return zip(pieces[::2], pieces[1::2], strict=True)


def entries(page: str) -> Found:
    """Yield the headings of a reference page, with the names in their tables and signatures."""
    for heading, text in sections(page):
        parts = FIRST_CELL.findall(text) + PARAMETER.findall("".join(SIGNATURE.findall(text)))
        parts += COMMON_PARAMETER.findall(text)
        if heading.startswith("`"):
            yield heading.replace("`", ""), parts
        elif parts:
            yield page, parts


def metrics() -> Found:
    for name, labels in METRIC.findall(reference("metrics.md")):
        yield name, re.findall(r"`(\w+)`", labels)


def log_events() -> list[str]:
    sources = (file.read_text("utf-8") for file in REPOSITORY.glob("aspen/**/*.py"))
    return [event for source in sources for event in LOG_EVENT.findall(source)]


def words(text: str) -> set[str]:
    return set(re.findall(r"[-\w]+", text))


def record() -> None:
    """Write those of the current names that the manual shows."""
    manual = "\n".join(page.read_text("utf-8") for page in REPOSITORY.glob("docs/**/*.md"))
    help_texts = dict(sections("cli.md"))
    lines = []
    for name, parts in existing_names().items():
        if name.split()[0] == "aspen":
            if name not in help_texts:
                continue
            parts.intersection_update(words(help_texts[name] + help_texts["Common options"]))
        elif name == "log events":
            parts.intersection_update(words(manual))
        lines.append(SEPARATOR.join([name, *sorted(parts)]))
    NAMES.write_text("\n".join(sorted(lines)) + "\n", "utf-8")


if __name__ == "__main__":
    record()
