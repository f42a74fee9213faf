"""The golden log of the zone settings that were added after the first release."""

from aspen.operations.zone_data import ChangeChannel, ForwardRule, ZoneSettings
from aspen.state.zones import commands as zones
from aspen.state.zones.forward_rules import FORWARD_RULES, rule_key
from tests.support.state.golden_log import Log, golden
from tests.support.state.zone_world import ZONE, basics, n


@golden
def address_rotation(log: Log) -> None:
    author = zones.Author("a test", ChangeChannel.PYTHON)
    rotating = ZoneSettings(rotate_addresses=True)
    log.apply(zones.ZoneCreate(n(ZONE), rotating, tuple(basics(ZONE))))
    log.apply(zones.ZoneConfigure(n(ZONE), ZoneSettings()))
    log.apply(zones.ZoneConfigure(n(ZONE), rotating))
    log.apply(zones.ZoneAttributed(zones.ZoneDelete(n(ZONE)), author))
    log.apply(zones.ZoneRestore(n(ZONE), 1))


@golden
def self_rules(log: Log) -> None:
    settings = ZoneSettings(update_self=("* A,AAAA",), update_selfsub=("*.hosts.example",))
    log.apply(zones.ZoneCreate(n(ZONE), settings, tuple(basics(ZONE))))
    log.apply(zones.ZoneConfigure(n(ZONE), ZoneSettings()))


@golden
def private_zones(log: Log) -> None:
    author = zones.Author("a test", ChangeChannel.PYTHON)
    private = ZoneSettings(views=("internal", "lab"))
    negated = ZoneSettings(query_acl=("10.0.0.0/8", "!10.9.0.0/16"), transfer_acl=("!10.0.0.1#key",))
    log.apply(zones.ZoneCreate(n(ZONE), private, tuple(basics(ZONE))))
    log.apply(zones.ZoneAttributed(zones.ZoneDelete(n(ZONE)), author))
    log.apply(zones.ZoneRestore(n(ZONE), 1))
    log.apply(zones.ZoneReconfigure(n(ZONE), negated, expected=private))


@golden
def generated_names(log: Log) -> None:
    governing = ZoneSettings(include_generated=True)
    log.apply(zones.ZoneCreate(n(ZONE), governing, tuple(basics(ZONE))))
    log.apply(zones.ZoneReconfigure(n(ZONE), ZoneSettings(), expected=governing))


@golden
def forwarding_rules(log: Log) -> None:
    rules = [ForwardRule("ad.example.", view, ("10.0.0.10", "[fd00::1]:54")) for view in ("", "internal")]
    log.apply(FORWARD_RULES.swap({}, {rule_key(rule): rule for rule in rules}))
    log.apply(FORWARD_RULES.delete(rule_key(rules[0])))
