"""`apply` reaches its goal where a signed zone has a child in the cluster."""

import pytest

from tests.tools.apply.test_apply import HEAD, VARIANT, VIEW, ZONE, Site, site
from tests.tools.apply.test_refusals import CHILD, PRIVATE, SIGNED

__all__ = ["site"]

WHOLE_NAME_MARK = "TYPE65411 \\# 0"
NS_MARK = "TYPE65411 \\# 2 0002"
DS_MARK = "TYPE65411 \\# 2 002b"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("CNAME www", "ALIAS www"),
        ("CNAME www", "NS ns.example.net."),
        (WHOLE_NAME_MARK, "TXT new"),
        (NS_MARK, "TXT new"),
        (DS_MARK, "TXT new"),
    ],
)
async def test_a_variant_stops_hiding_a_delegation(site: Site, old: str, new: str) -> None:
    """The zone changes at the same name, so the variant goes on hiding it for one more step."""
    site.write(
        VIEW + ZONE + VARIANT + SIGNED + CHILD, a=HEAD + "x.sub TXT old", b=HEAD, inside=f"x.sub {old}"
    )
    await site.converge()
    site.write(a=HEAD, inside=f"x.sub {new}")
    await site.converge(force=True)
    assert await site.data("x.sub", "NS", "a.test..inside") == ["ns.example.net."]


async def test_a_parent_in_an_empty_view_needs_no_delegation_for_other_views(site: Site) -> None:
    zones = ZONE + 'views = ["lab"]\n' + SIGNED + CHILD + PRIVATE
    site.write(VIEW + "[views.lab]\n" + zones, a=HEAD, b=HEAD)
    await site.converge()
    assert await site.data("x.sub", "NS") == []
    site.write(VIEW + '[views.lab]\nnetworks = ["10.1.0.0/16"]\n' + zones)
    await site.converge(publish=True)
    assert await site.data("x.sub", "NS") == ["ns.example.net."]
