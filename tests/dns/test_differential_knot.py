"""Compares Aspen's answers with Knot's on generated zones. `support/dns/differential.py` runs far more."""

import inspect
import re
from pathlib import Path

from tests.support.dns.differential import compare, generate, known_difference
from tests.support.dns.dns_zones import SOA_AND_NS
from tests.support.dns.knot_peer import knot_serving
from tests.support.programs import needs
from tests.support.tiers import scaled, seeded


@needs("knotd")
def test_answers_match_knot(tmp_path):
    zones = generate(scaled(60, large=120), seed=seeded(7))
    with knot_serving(tmp_path / "knot", [(zone.apex, SOA_AND_NS + zone.text()) for zone in zones]) as knot:
        asked, exceptions, differences = compare(zones, knot, 25, decode=True)
    assert not differences, "\n".join(map(str, differences[:3]))
    assert asked == len(zones) * 25
    assert sum(exceptions.values()) < asked // 50  # known differences must stay rare


def test_known_differences_are_documented():
    document = (Path(__file__).parents[2] / "docs" / "reference/dns.md").read_text("utf-8")
    documented = re.findall(r"<!-- ([a-z-]+) -->", document.split("## Differences from Knot")[1])
    assert set(re.findall(r'(?:return|add\()\s*"([a-z-]+)"', inspect.getsource(known_difference))) == set(
        documented
    )
