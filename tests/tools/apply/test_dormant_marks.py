"""The files of an export stay private when somebody imports them. A mark without effect is reported."""

from collections.abc import AsyncIterator

import pytest

from aspen.apply import export
from aspen.base import limits
from aspen.errors import ConfigError
from tests.tools.apply.test_apply import HEAD, VIEW, ZONE, Site, site

__all__ = ["site"]

MARK = ";aspen-dormant b.test\n"
ALIAS = ";aspen WWW ALIAS db.b.test.\n"
IGNORED = "the dormant mark is ignored, so an ALIAS may publish private addresses"


@pytest.fixture(autouse=True)
async def zones(site: Site) -> None:
    private = '[zones."b.test"]\nfile = "b.zone"\nquery_acl = ["10.9.0.0/16"]\n'
    site.write(VIEW + ZONE + private, a=HEAD, b=HEAD + "db A 10.9.9.9")
    await site.apply()


async def import_text(site: Site, zone: str, text: str):
    async def chunks() -> AsyncIterator[bytes]:
        yield text.encode()

    return await site.zones.import_zone(zone, chunks)


@pytest.mark.parametrize(("zone", "head"), [("a.test", HEAD), ("a.test..inside", "")])
async def test_an_import_withholds_the_approval(site: Site, zone: str, head: str) -> None:
    await import_text(site, zone, head + MARK + ALIAS + "active ALIAS db.b.test.")
    (file,) = set((await export(site.client, site.path, force=True)).written) - {"dns.toml"}
    text = (site.path / file).read_text()
    assert ";aspen-dormant b.test.\n;aspen www\t" in text
    assert ";aspen active\t" in text
    assert text.count(";aspen-dormant") == 1


@pytest.mark.parametrize("is_pasted", [False, True])
async def test_a_bad_mark_is_a_warning(site: Site, is_pasted: bool) -> None:
    entries = [
        f"{MARK}\ngap ALIAS db.b.test.\n",
        ";aspen-dormant\nempty ALIAS db.b.test.\n",
        ";aspen-dormant b..test\ninvalid ALIAS db.b.test.\n",
        f"beside ALIAS db.b.test. {MARK}",
        f"{MARK}host A 192.0.2.1\n",
        MARK,
    ]
    text = HEAD + "".join(entries)
    result = await (site.zones.paste("a.test", text) if is_pasted else import_text(site, "a.test", text))
    reported = {each["line"] for each in result["warnings"] if each["reason"].startswith(IGNORED)}
    assert reported == {
        number for number, line in enumerate(text.splitlines(), 1) if ";aspen-dormant" in line
    }
    (file,) = set((await export(site.client, site.path, force=True)).written) - {"dns.toml"}
    assert (site.path / file).read_text().count("\tALIAS\t") == 4
    assert (await site.apply()).steps == []


async def test_apply_refuses_a_mark_beside_its_alias(site: Site) -> None:
    site.write(ZONE, a=f"{HEAD}www ALIAS db.b.test. {MARK}")
    with pytest.raises(ConfigError, match="belongs on the line above"):
        await site.apply()


async def test_other_warnings_do_not_hide_ignored_marks(site: Site) -> None:
    count = limits.ZONE_FILE_WARNINGS + 2
    text = HEAD + "".join(f"host {100 + n} A 192.0.2.{n}\n" for n in range(count)) + MARK * count
    for result in map(str, (await site.zones.paste("a.test", text), await import_text(site, "a.test", text))):
        assert IGNORED in result
        assert "2 more dormant marks" in result


async def test_a_mark_without_effect_is_reported(site: Site) -> None:
    assert f"{IGNORED}: a pasted ALIAS" in str(await site.zones.paste("a.test", MARK + ALIAS))
    await import_text(site, "a.test", HEAD + ALIAS)
    assert "already active" in str(await import_text(site, "a.test", HEAD + MARK + ALIAS))
