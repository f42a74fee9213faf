"""The golden logs of the commands that were added for the PowerDNS API."""

from aspen.operations.zone_data import ChangeChannel, ZoneSettings
from aspen.state.zones import commands as zones
from tests.support.state.golden_log import Log, golden
from tests.support.state.zone_world import ZONE, basics, n


@golden
def conditional_settings(log: Log) -> None:
    plain = ZoneSettings()
    labelled = ZoneSettings(powerdns_metadata=("account=ops", "kind=Master"))
    log.apply(zones.ZoneReconfigure(n(ZONE), labelled, expected=plain))
    log.apply(zones.ZoneCreate(n(ZONE), plain, tuple(basics(ZONE))))
    log.apply(zones.ZoneReconfigure(n(ZONE), labelled, expected=plain))
    log.apply(zones.ZoneReconfigure(n(ZONE), plain, expected=plain))
    log.apply(zones.ZoneReconfigure(n(ZONE), plain, expected=labelled))


@golden
def secondary_without_transfer(log: Log) -> None:
    author = zones.Author("a test", ChangeChannel.POWERDNS)
    command = zones.ZoneAddSecondary(n(ZONE), ("192.0.2.1",), ZoneSettings(), tuple(basics(ZONE)))
    log.apply(command)
    log.apply(command)
    log.apply(zones.ZoneDelete(n(ZONE)))
    log.apply(zones.ZoneAttributed(command, author))
    log.apply(zones.ZoneSetPrimaries(n(ZONE), ()))
