"""The files of an export stay private when somebody imports or pastes them."""

from collections.abc import AsyncIterator

import pytest

from aspen.apply import export
from aspen.errors import ClientError
from tests.apply.test_apply import HEAD, VIEW, ZONE, Site, site

__all__ = ["site"]

MARK = ";aspen-dormant b.test\n"
ALIAS = ";aspen WWW ALIAS db.b.test.\n"


@pytest.fixture(autouse=True)
async def zones(site: Site) -> None:
    private = '[zones."b.test"]\nfile = "b.zone"\nquery_acl = ["10.9.0.0/16"]\n'
    site.write(VIEW + ZONE + private, a=HEAD, b=HEAD + "db A 10.9.9.9")
    await site.apply()


async def import_text(site: Site, zone: str, text: str) -> str:
    async def chunks() -> AsyncIterator[bytes]:
        yield text.encode()

    return str(await site.zones.import_zone(zone, chunks))


@pytest.mark.parametrize(("zone", "head"), [("a.test", HEAD), ("a.test..inside", "")])
async def test_an_import_withholds_the_approval(site: Site, zone: str, head: str) -> None:
    await import_text(site, zone, head + MARK + ALIAS + "active ALIAS db.b.test.")
    (file,) = set((await export(site.client, site.path, force=True)).written) - {"dns.toml"}
    text = (site.path / file).read_text()
    assert ";aspen-dormant b.test.\n;aspen www\t" in text
    assert ";aspen active\t" in text
    assert text.count(";aspen-dormant") == 1


async def test_a_mark_without_effect_is_reported(site: Site) -> None:
    with pytest.raises(ClientError, match="can't be dormant"):
        await site.zones.paste("a.test", MARK + ALIAS)
    with pytest.raises(ClientError, match="an ALIAS on the next line"):
        await import_text(site, "a.test", f"{HEAD}{MARK}\n{ALIAS}")
    await import_text(site, "a.test", HEAD + ALIAS)
    assert "already active" in await import_text(site, "a.test", HEAD + MARK + ALIAS)
