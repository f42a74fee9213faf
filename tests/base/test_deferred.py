"""Modules that are loaded when they are first used."""

import sys

import pytest

from aspen.base.deferred import deferring


@pytest.fixture
def loads(tmp_path, monkeypatch):
    """Provide a module named `rare`, and return a function that counts how often it has been loaded."""
    record = tmp_path / "loads"
    record.touch()
    source = f"with open({str(record)!r}, 'a') as file:\n    file.write('x')\nANSWER = 42\n"
    (tmp_path / "rare.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda: len(record.read_text())
    sys.modules.pop("rare", None)


def test_module_is_loaded_once_when_it_is_first_used(loads):
    with deferring("rare"):
        import rare
    assert loads() == 0
    assert "rare" not in sys.modules
    assert rare.ANSWER == 42
    sys.modules["rare"].ANSWER = 43
    assert (rare.ANSWER, loads()) == (43, 1)


def test_module_that_is_used_inside_the_block_stays_loaded(loads):
    with deferring("rare"):
        from rare import ANSWER
    assert (ANSWER, sys.modules["rare"].ANSWER, loads()) == (42, 42, 1)


def test_module_that_is_already_loaded_is_kept(loads):
    import rare

    with deferring("rare"):
        assert sys.modules["rare"] is rare
    assert (sys.modules["rare"], loads()) == (rare, 1)
