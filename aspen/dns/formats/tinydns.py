"""Recognizes the data files of tinydns, which can't be imported."""

from __future__ import annotations

import re
from typing import Final

from aspen.errors import with_advice

REFUSAL: Final = with_advice(
    "this is tinydns data, not a zone file; import the zone from axfrdns", " with --from"
)
_LINE_START: Final = re.compile(r"[.&=+@'^CZ-][\w.*-]+:", re.ASCII)


def is_data_line(line: str) -> bool:
    return _LINE_START.match(line) is not None
