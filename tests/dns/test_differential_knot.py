"""Our answers beside Knot's for generated zones; `support/dns/differential.py` runs thousands."""

import inspect
import re
from pathlib import Path

import pytest

from tests.support.dns.differential import compare, excused, generate
from tests.support.dns.dns_zones import SOA_AND_NS
from tests.support.dns.knot_peer import KNOTD, knot_serving


@pytest.mark.skipif(KNOTD is None, reason="knotd is not installed")
def test_answers_are_knots_section_by_section(tmp_path):
    zones = generate(120, seed=7)
    with knot_serving(tmp_path / "knot", [(zone.apex, SOA_AND_NS + zone.text()) for zone in zones]) as knot:
        asked, exceptions, differences = compare(zones, knot, 25, decode=True)
    assert not differences, "\n".join(map(str, differences[:3]))
    assert asked == 120 * 25
    assert sum(exceptions.values()) < asked // 50  # exceptions stay exceptions


def test_every_exception_beside_knot_is_documented():
    document = (Path(__file__).parents[2] / "docs" / "reference/dns.md").read_text("utf-8")
    documented = re.findall(r"<!-- ([a-z-]+) -->", document.split("## Differences from Knot")[1])
    assert set(re.findall(r'(?:return|add\()\s*"([a-z-]+)"', inspect.getsource(excused))) == set(documented)
