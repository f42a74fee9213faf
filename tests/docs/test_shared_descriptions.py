"""The generated pages describe shared things once, and a reader who follows their links misses nothing."""

import asyncio
import inspect
import re
import sys
from collections import Counter

import pytest
import typer

from aspen import client
from tests.support.cli.documented import ROOT

sys.path.append(str(ROOT / "scripts"))

import pages
from manual_page import documented_commands

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

KEY_CONFLICTS = "With a key: `request_reused`, `already_applied` or `possibly_incomplete`."


class Page:
    def __init__(self, path):
        self.sections = {}
        self.introductions = {}
        """The text at the start of the chapter that contains each section."""
        introduction = ""
        for level, heading, text in re.findall(
            r"^(#+) (.*)\n((?:(?!#).*\n)*)", path.read_text("utf-8"), re.M
        ):
            if level == "##":
                introduction = text
            self.sections.setdefault(anchor(heading), text)
            self.introductions[anchor(heading)] = introduction

    def about(self, heading, name):
        """Return a section, and the sections that it links to on the lines that mention `name`."""
        text = self.sections[anchor(heading)]
        lines = "\n".join(line for line in text.splitlines() if name in line)
        return text + "".join(self.sections[target] for target in re.findall(r"\(#([\w-]+)\)", lines))


def anchor(heading):
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def without_spaces(text):
    """Make texts comparable wherever their lines are wrapped."""
    return "".join(text.split())


@pytest.fixture(scope="module")
def document():
    return asyncio.run(pages.document())


def routes(document):
    for path, item in document["paths"].items():
        for method in item.keys() - {"parameters", "head", "options"}:
            parameters = [*item.get("parameters", ()), *item[method].get("parameters", ())]
            yield f"{method} {path}", item[method], parameters


def test_every_command_leads_to_exactly_its_options():
    if f"typer=={typer.__version__}\n" not in (ROOT / "constraints.txt").read_text():
        pytest.skip("another version of typer words the help in another way")
    page = Page(pages.CLI_PAGE)
    for context in documented_commands():
        command = context.command_path
        names = set()
        for parameter in context.command.params:
            if record := parameter.get_help_record(context):
                names.add(parameter.opts[0])
                text = page.about(command, f"`{parameter.opts[0]}`")
                assert without_spaces("".join(record)) in without_spaces(text), (command, record)
        references = page.sections[anchor(command)].rpartition("```")[2]
        assert set(re.findall("`(.*?)`", references)) <= names, command


def test_every_route_leads_to_exactly_its_parameters(document):
    page = Page(pages.HTTP_PAGE)
    for route, _, parameters in routes(document):
        for parameter in parameters:
            name = f"`{parameter['name']}`"
            lines = page.about(route, name).replace("\\|", "|").splitlines()
            rows = "".join(line for line in lines if line.startswith(f"| {name} | {parameter['in']}"))
            # A dry run refers to another route, which may in turn add to a common parameter.
            if "(#common-parameters)" in rows:
                rows += page.sections["common-parameters"]
            for sentence in parameter["description"].split(". "):
                assert sentence in rows, (route, name)
        listed = set(re.findall(r"\[`([\w-]+)`\]\(#", page.sections[anchor(route)]))
        assert listed <= {parameter["name"] for parameter in parameters}, route


def test_every_route_leads_to_its_request_fields(document):
    page = Page(pages.HTTP_PAGE)
    for route, operation, _ in routes(document):
        for content in operation.get("requestBody", {}).get("content", {}).values():
            if schema := content.get("schema", {}).get("$ref", "").rpartition("/")[2]:
                text = page.about(route, f"`{schema}`")
                for name, field in document["components"]["schemas"][schema]["properties"].items():
                    assert field.get("deprecated") or f"\n| `{name}` |" in text, (route, name)


def test_every_route_leads_to_its_responses(document):
    page = Page(pages.HTTP_PAGE)
    errors = page.sections["errors"]
    assert KEY_CONFLICTS.partition(":")[2] in errors
    for route, operation, _ in routes(document):
        for status, response in operation["responses"].items():
            text = page.introductions[anchor(route)] + page.about(route, status)
            meaning = response["description"].removesuffix(KEY_CONFLICTS).strip()
            assert f"**{status}**: {meaning}" in text or f"| {status} | {meaning}" in errors, (route, status)


def test_a_shared_method_leads_to_its_description():
    page = Page(pages.PYTHON_PAGE)
    summary = inspect.getdoc(client.Semaphore.release).splitlines()[0]
    assert summary not in page.sections["semaphorerelease"]
    assert summary in page.about("Semaphore.release", "release")
    assert "`fingerprint`" in page.sections["nodeclient"]


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (pages.CLI_PAGE, "\n  --addr URL "),
        (pages.CLI_PAGE, "\n  --help "),
        (pages.CLI_PAGE, "\n  --transfer-acl NET "),
        (pages.HTTP_PAGE, "| `Idempotency-Key` |"),
        (pages.HTTP_PAGE, "Encode a slash as `%2F`."),
        (pages.HTTP_PAGE, "`already_applied` or `possibly_incomplete`"),
        (pages.HTTP_PAGE, "breaks a rule, or exceeds the token's permissions"),
        (pages.HTTP_PAGE, "| `negative_ttl_s` |"),
        (pages.PYTHON_PAGE, "| `when_all_fail` |"),
    ],
)
def test_shared_things_are_described_once(path, text):
    assert path.read_text("utf-8").count(text) == 1


def test_links_to_routes_are_unambiguous(document):
    anchors = Counter(anchor(route) for route, _, _ in routes(document))
    targets = re.findall(r"\(#([\w-]+)\)", pages.HTTP_PAGE.read_text("utf-8"))
    assert [target for target in targets if anchors[target] > 1] == []
