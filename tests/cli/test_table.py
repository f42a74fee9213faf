"""Tests that tables are plain in a pipe, and look like rich's on a terminal at a lower cost per row."""

import io
from unittest.mock import patch

import typer
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from rich import box
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from aspen.cli.root import app
from tests.support.cli.runner import aspen
from tests.support.real_node import set_limit
from tests.support.tiers import scaled

COMMAND = typer.main.get_command(app)
LONG = ("x" * 30, "y" * 90, "some words and more " * 4)
CELLS = st.sampled_from(("", "a", "bb ccc", *LONG, "日本語のテキスト", "é", " b ", "[bold]x"))


def printed(*arguments: str, width: int, encoding="utf-8", table=None) -> str:
    """Return the output of a command or, if `table` is given, rich's rendering of it."""
    output = type("Output", (io.StringIO,), {"encoding": encoding, "isatty": lambda _: True})()
    with patch.dict("os.environ", COLUMNS=str(width), TERM="xterm"), patch("sys.stdout", output):
        if table is None:
            COMMAND.main(arguments, standalone_mode=False)
        else:
            Console(width=width).print(table)
    return output.getvalue()


def list_zones(node, rows: list[tuple[str, str, str]]) -> list[str]:
    zones = [{"name": a, "serial": b, "records": c, "settings": {"enabled": True}} for a, b, c in rows]
    node.documents["/v1/zones"] = {"zones": zones, "more": False}
    return ["zone", "list", "--addr", node.url]


@example(title=None, rows=[("", "", "")], width=10, encoding="utf-8")
@example(title="a.example.", rows=[("a", "z" * 250, "")], width=10, encoding="utf-8")
@settings(max_examples=scaled(50, large=150), suppress_health_check=list(HealthCheck))
@given(
    title=st.sampled_from((None, "a.example.")),
    rows=st.lists(st.tuples(CELLS, CELLS, CELLS), max_size=4),
    width=st.sampled_from((10, 25, 40, 80, 132)),
    encoding=st.sampled_from(("utf-8", "ascii")),
)
def test_output_matches_rich(fake_node, title, rows, **output):
    if title is None:
        arguments = list_zones(fake_node, rows)
        columns = ("zone", "serial", "records", "")
    else:
        zone = {"serial": 1, "records": 2, "signed": "no"}
        of_zone = {name: value for name, value, _ in rows}
        fake_node.documents[f"/v1/zones/{title}"] = zone | {"name": title, "settings": of_zone}
        arguments = ["zone", "show", title, "--addr", fake_node.url]
        columns = ("setting", "value")
        rows = [*zone.items(), *of_zone.items()]
    columns = [Column(name, overflow="fold") for name in columns]
    table = Table(*columns, title=title, title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False)
    for row in rows:
        table.add_row(*(Text(str(cell)) for cell in row))
    assert printed(*arguments, **output) == printed(table=table, **output)


def test_pipe_gets_tab_separated_lines(fake_node):
    rows = [("a.example.", "1", "many words " * 30 + "end"), ("tab\there", "", "2")]
    lines = aspen(*list_zones(fake_node, rows)).stdout.splitlines()
    assert lines == ["zone\tserial\trecords", "\t".join(rows[0]), "tab\\there\t\t2"]


def test_pipe_gets_only_the_header_of_an_empty_table(fake_node):
    assert aspen(*list_zones(fake_node, [])).stdout == "zone\tserial\trecords\n"


def test_column_without_room_is_empty(fake_node):
    zone = {"name": "", "serial": "", "records": "", "settings": {"enabled": False}}
    fake_node.documents["/v1/zones"] = {"zones": [zone], "more": False}
    assert printed("zone", "list", "--addr", fake_node.url, width=10).split()[-8:] == [*"disabled"]


def test_rich_is_not_called_per_row(fake_node, monkeypatch):
    set_limit(monkeypatch, "TABLE_BATCH_ROWS", 7)
    rows = [(f"z{n}.example.", str(n), "v" * 250) for n in range(1_000)]
    with patch.object(Text, "__init__", autospec=True, side_effect=Text.__init__) as made:
        lines = printed(*list_zones(fake_node, rows), width=200).splitlines()
    assert [line.split()[:2] for line in lines if "example" in line] == [[zone, n] for zone, n, _ in rows]
    assert made.call_count < 100
