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
KEY_REUSED = "`request_reused`: the idempotency key was already used for a different request."
USUAL_OPTIONS = {"--addr", "--json", "--token"}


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

    def with_model(self, heading):
        """Return the anchors of a route, and of the route that it is said to work like."""
        own = anchor(heading)
        return [own, *re.findall(r"It works like \[.*?\]\(#([\w-]+)\)", self.sections[own])]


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
                name = parameter.opts[0]
                names.add(name)
                text = page.about(command, f"`{name}`")
                if name in USUAL_OPTIONS:
                    text += page.sections["common-options"]
                if parameter.param_type_name == "argument":
                    text += page.sections[anchor(" ".join(command.split()[:2]))]
                    record = record[0].partition(" <")[0], record[1].removesuffix("[required]")
                assert without_spaces("".join(record)) in without_spaces(text), (command, record)
        if not hasattr(context.command, "commands"):
            notes = page.sections[anchor(command)].rpartition("```")[2]
            taken, _, not_taken = notes.partition("doesn't take")
            assert set(re.findall("`(.*?)`", taken)) <= names, command
            assert set(re.findall("`(.*?)`", not_taken)) == USUAL_OPTIONS - names, command


def test_every_group_lists_its_commands():
    page = Page(pages.CLI_PAGE)
    for context in documented_commands():
        if context.parent:
            text = page.sections[anchor(context.parent.command_path)]
            assert f"\n  {context.info_name} " in text or f"(#{anchor(context.command_path)})" in text


def test_every_route_leads_to_exactly_its_parameters(document):
    page = Page(pages.HTTP_PAGE)
    for route, _, parameters in routes(document):
        headings = page.with_model(route)
        for parameter in parameters:
            name = f"`{parameter['name']}`"
            lines = (
                "".join(page.about(heading, name) for heading in headings).replace("\\|", "|").splitlines()
            )
            starts = (f"| {name} | {parameter['in']}", "Common parameters:", "Ignored parameters:")
            rows = "".join(line for line in lines if line.startswith(starts) and name in line)
            for sentence in parameter["description"].removesuffix(".").split(". "):
                assert sentence in rows, (route, name)

        text = "".join(page.sections[heading] for heading in headings)
        listed = set(re.findall(r"^\| `([\w-]+)` \| (?:path|query|header)", text, re.M))
        for line in re.findall(r"^(?:Common|Ignored) parameters: [^.]*", text, re.M):
            listed.update(re.findall("`(.*?)`", line))
        lacking = re.findall("`(.*?)`", "".join(re.findall(", but without .*", text)))
        assert listed - set(lacking) == {parameter["name"] for parameter in parameters}, route


def test_a_table_has_one_common_parameter_of_each_name():
    page = Page(pages.HTTP_PAGE)
    for introduction in set(page.introductions.values()):
        names = re.findall(r"^\| `([\w-]+)` \|", introduction, re.M)
        assert len(names) == len(set(names)), names


def test_every_route_leads_to_its_request_fields(document):
    page = Page(pages.HTTP_PAGE)
    for route, operation, _ in routes(document):
        for content in operation.get("requestBody", {}).get("content", {}).values():
            if schema := content.get("schema", {}).get("$ref", "").rpartition("/")[2]:
                text = "".join(page.about(heading, f"`{schema}`") for heading in page.with_model(route))
                for name in document["components"]["schemas"][schema]["properties"]:
                    assert f"\n| `{name}` |" in text, (route, name)


def test_every_route_leads_to_exactly_its_responses(document):
    page = Page(pages.HTTP_PAGE)
    errors = page.sections["errors"]
    assert KEY_CONFLICTS.partition(":")[2] in errors
    for route, operation, _ in routes(document):
        text = page.introductions[anchor(route)] + "".join(map(page.sections.get, page.with_model(route)))
        for status, section in re.findall(r"\[(\d+)\]\(#([\w-]+)\)", text):
            (meaning,) = re.findall(rf"^\| {status} \| (.*) \|$", page.sections[section], re.M)
            text += f"**{status}**: {meaning}\n"
        for status, response in operation["responses"].items():
            meaning = response["description"].replace(KEY_REUSED, "").removesuffix(KEY_CONFLICTS).strip()
            assert f"**{status}**: {meaning}" in text or f"| {status} | {meaning}" in errors, (route, status)
        listed = set(re.findall(r"\*\*([45]\d\d)\*\*", text))
        lacking = set(re.findall(r"but without .*the error (\d+)", text))
        assert listed - lacking <= operation["responses"].keys(), route


def test_exactly_the_routes_without_authentication_are_marked_as_public(document):
    text = pages.HTTP_PAGE.read_text("utf-8")
    marked = re.findall(r"^### `(.*)`\n\n.*\*Public\.\*$", text, re.M)
    public = [route for route, operation, _ in routes(document) if not operation.get("security")]
    assert sorted(map(str.lower, marked)) == sorted(public)


def test_a_shared_method_leads_to_its_description():
    page = Page(pages.PYTHON_PAGE)
    assert "`release`" in page.sections["semaphore"]
    assert "(#lock)" in page.sections["semaphore"]
    assert inspect.getdoc(client.Semaphore.release) in page.sections["lockrelease"]
    assert "`fingerprint`" in page.sections["nodeclient"]


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (pages.CLI_PAGE, "\n  --addr URL "),
        (pages.CLI_PAGE, "\n  --help "),
        (pages.CLI_PAGE, "\n  --transfer-acl NET "),
        (pages.CLI_PAGE, "NAME..VIEW selects the name in a view."),
        (pages.HTTP_PAGE, "| `Idempotency-Key` |"),
        (pages.HTTP_PAGE, "| `myipv4` |"),
        (pages.HTTP_PAGE, "Encode a slash as `%2F`."),
        (pages.HTTP_PAGE, "`already_applied` or `possibly_incomplete`"),
        (pages.HTTP_PAGE, "breaks a rule, or exceeds the token's permissions"),
        (pages.HTTP_PAGE, "| `negative_ttl_s` |"),
        (pages.HTTP_PAGE, "Nothing was changed. Body: `DryRun`."),
        (pages.HTTP_PAGE, "There is no such zone or key."),
        (pages.PYTHON_PAGE, "| `when_all_fail` |"),
        (pages.PYTHON_PAGE, "Keys that exist at the destination are skipped"),
    ],
)
def test_shared_things_are_described_once(path, text):
    assert path.read_text("utf-8").count(text) == 1


def test_links_to_routes_are_unambiguous(document):
    anchors = Counter(anchor(route) for route, _, _ in routes(document))
    targets = re.findall(r"\(#([\w-]+)\)", pages.HTTP_PAGE.read_text("utf-8"))
    assert [target for target in targets if anchors[target] > 1] == []
