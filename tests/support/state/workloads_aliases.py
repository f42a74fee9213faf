"""The golden log of `AliasLimit` and the index that it creates."""

from aspen.operations.zone_data import ChangeChannel, ZoneSettings
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones import commands as zones
from tests.support.state.golden_log import Log, golden, succeeded
from tests.support.state.zone_world import ZONE, basics, n

AUTHOR = zones.Author("a test", ChangeChannel.PYTHON)
NO_EDIT = zones.ZoneEdit(n(ZONE), ())


def put(label: str, value: bytes = b'{"target":"Web.example.net.","ttl":60}') -> SettingPut:
    return SettingPut(f"alias/{ZONE} {label}.{ZONE}", value)


def delete(label: str) -> SettingDelete:
    return SettingDelete(put(label).name)


@golden
def alias_limit(log: Log) -> None:
    def fits(limit: int, *aliases: SettingPut | SettingDelete) -> bool:
        command = zones.ZoneAttributed(NO_EDIT, AUTHOR, aliases=aliases)
        return succeeded(log.apply(zones.ZoneLayers(command, (zones.AliasLimit(limit),))))

    log.apply(zones.ZoneCreate(n(ZONE), ZoneSettings(), tuple(basics(ZONE))))
    log.apply(put("older"))
    log.apply(put("damaged", b"\xff"))
    assert not fits(3, put("a"), put("b"))
    assert fits(3, put("a"), put("a"))
    assert not fits(3, put("b"), delete("missing"))
    assert fits(3, put("b"), delete("a"))
    assert fits(1, put("b", b'{"target":"other.example.net.","ttl":60}'))
    log.apply(delete("damaged"))
    assert fits(3, put("c"))
    assert fits(1_003, *(put(f"h{number}") for number in range(1_000)))
    assert not fits(1_003, put("d"))
    limit = zones.AliasLimit(3)
    assert not succeeded(log.apply(zones.ZoneLayers(NO_EDIT, (limit,))))
    assert not succeeded(log.apply(zones.ZoneLayers(zones.ZoneAttributed(NO_EDIT, AUTHOR), (limit, limit))))
