"""Tables have the look that rich gives them, and writing one takes little work for each row."""

import io
from collections.abc import Sequence

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from rich import box, text
from rich.console import Console
from rich.table import Table
from rich.text import Text

from aspen.cli import table

_COLUMNS = ("zone", "serial", "a longer name", "")
_CELLS = st.sampled_from(
    (
        "",
        "a",
        "bb ccc",
        "x" * 30,
        "y" * 90,
        "some words and more " * 4,
        "日本語のテキスト",
        "é",
        " b ",
        "[bold]x",
    )
)
_ROWS = st.lists(st.tuples(*[_CELLS] * len(_COLUMNS)), max_size=4)


class Output(io.StringIO):
    """Standard output, a terminal or not."""

    def __init__(self, encoding: str, is_terminal: bool) -> None:
        super().__init__()
        self._encoding = encoding
        self._is_terminal = is_terminal

    @property
    def encoding(self) -> str:  # type: ignore[override]
        return self._encoding

    def isatty(self) -> bool:
        return self._is_terminal


def by_rich(title: str | None, rows: Sequence[Sequence[str]], width: int) -> None:
    console = Console()
    console.width = width
    whole = Table(title=title, title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False)
    for name in _COLUMNS:
        whole.add_column(name, overflow="fold")
    for row in rows:
        whole.add_row(*map(Text, row))
    console.print(whole)


@example(title=None, rows=[("",) * len(_COLUMNS)], columns=10, encoding="utf-8", is_terminal=True)
@settings(deadline=None, max_examples=300)
@given(
    title=st.sampled_from((None, "a title")),
    rows=_ROWS,
    columns=st.sampled_from((10, 25, 40, 80, 132)),
    encoding=st.sampled_from(("utf-8", "ascii")),
    is_terminal=st.booleans(),
)
def test_the_look_is_that_of_rich(title, rows, columns, encoding, is_terminal):
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("COLUMNS", str(columns))
        patched.setenv("TERM", "xterm")
        patched.setattr("sys.stdout", expected := Output(encoding, is_terminal))
        by_rich(title, rows, columns if is_terminal else 200)
        patched.setattr("sys.stdout", written := Output(encoding, is_terminal))
        table.print_table(title, _COLUMNS, rows)
    assert written.getvalue() == expected.getvalue()


def test_rich_is_not_asked_for_each_row(monkeypatch, capsys):
    made: list[object] = []
    make = text.Text.__init__

    def counted(self: Text, *arguments: object, **options: object) -> None:
        made.append(self)
        make(self, *arguments, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(text.Text, "__init__", counted)
    monkeypatch.setattr("aspen.limits.TABLE_SLICE_ROWS", 7)
    rows = [(f"z{n}.example.", str(n), "v" * 250) for n in range(1_000)]
    table.print_table(None, ("zone", "serial", "value"), rows)
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[:2] for line in lines if "example" in line] == [[zone, n] for zone, n, _ in rows]
    assert len(made) < 100
