"""Tables have the look that rich gives them, and writing one takes little work for each row."""

import io
from unittest.mock import patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from rich import box
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from aspen.cli.table import print_table

COLUMNS = ("zone", "serial", "a longer name", "")
LONG = ("x" * 30, "y" * 90, "some words and more " * 4)
CELLS = st.sampled_from(("", "a", "bb ccc", *LONG, "日本語のテキスト", "é", " b ", "[bold]x"))


@example(title=None, rows=[("",) * len(COLUMNS)], width=10, encoding="utf-8", is_terminal=True)
@settings(max_examples=300)
@given(
    title=st.sampled_from((None, "a title")),
    rows=st.lists(st.tuples(*[CELLS] * len(COLUMNS)), max_size=4),
    width=st.sampled_from((10, 25, 40, 80, 132)),
    encoding=st.sampled_from(("utf-8", "ascii")),
    is_terminal=st.booleans(),
)
def test_the_look_is_that_of_rich(title, rows, width, encoding, is_terminal):
    output = type("Output", (io.StringIO,), {"encoding": encoding, "isatty": lambda _: is_terminal})
    columns = [Column(name, overflow="fold") for name in COLUMNS]
    by_rich = Table(*columns, title=title, title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False)
    for row in rows:
        by_rich.add_row(*map(Text, row))
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("COLUMNS", str(width))
        patched.setenv("TERM", "xterm")
        Console(file=(expected := output()), width=width if is_terminal else 200).print(by_rich)
        patched.setattr("sys.stdout", written := output())
        print_table(title, COLUMNS, rows)
    assert written.getvalue() == expected.getvalue()


def test_a_column_without_room_is_left_empty(monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "10")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    print_table(None, COLUMNS, [("", "", "", "x" * 30)])
    assert capsys.readouterr().out.count("x") == 30


def test_rich_is_not_asked_for_each_row(monkeypatch, capsys):
    monkeypatch.setattr("aspen.limits.TABLE_SLICE_ROWS", 7)
    rows = [(f"z{n}.example.", str(n), "v" * 250) for n in range(1_000)]
    with patch.object(Text, "__init__", autospec=True, side_effect=Text.__init__) as made:
        print_table(None, ("zone", "serial", "value"), rows)
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[:2] for line in lines if "example" in line] == [[zone, n] for zone, n, _ in rows]
    assert made.call_count < 100
