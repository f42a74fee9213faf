"""docs/dns.md names the cases in which answers may differ from Knot's: those that the comparison excuses."""

import re
from pathlib import Path

from differential import excused

DOCUMENT = (Path(__file__).parents[2] / "docs" / "dns.md").read_text("utf-8")


def test_every_exception_beside_knot_is_documented():
    import inspect

    section = DOCUMENT.split("## Differences from Knot")[1]
    source = inspect.getsource(excused)
    used = set(re.findall(r'(?:return|add\()\s*"([a-z-]+)"', source))
    documented = set(re.findall(r"^\| `([a-z-]+)` \|", section, re.MULTILINE))
    assert used == documented
