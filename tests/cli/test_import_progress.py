"""Tests the progress bar of zone imports, which is shown only on a terminal."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from aspen.cli.zone.importing import with_progress


def test_import_on_a_terminal_returns_its_result(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    zones = AsyncMock()
    zones.imported_so_far.return_value = 3

    async def importing() -> dict[str, Any]:
        return {"changed": 3}

    assert asyncio.run(with_progress(zones, "example.com", importing())) == {"changed": 3}
    zones.imported_so_far.assert_awaited_with("example.com")
