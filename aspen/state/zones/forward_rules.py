"""The cluster settings that hold the forwarding rules (see `aspen.dns.answer.forward_rules`)."""

from __future__ import annotations

from typing import Final

from aspen.base.addresses import split_host_port
from aspen.base.limits.format import SETTING_NAME_BYTES
from aspen.dns.answer.forward_rules import Rule
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.operations.zone_data import ForwardRule
from aspen.state.setting_kinds import Description, Properties, SettingKind, json_codec
from aspen.state.settings import LmdbSettings

DNS_PORT: Final = 53


def rule_key(rule: ForwardRule) -> str:
    """Return the name of a rule in the settings and in messages. A view is appended as for a variant."""
    return f"{rule.suffix}.{rule.view}" if rule.view else rule.suffix


def compile_rule(rule: ForwardRule) -> Rule:
    servers = (split_host_port(text, DNS_PORT) for text in rule.servers)
    return Rule(name_from_text(rule.suffix), rule.view, tuple(filter(None, servers)))


def _describe_rule(rule: ForwardRule) -> Properties:
    return {"servers": ", ".join(rule.servers)}  # One line, so that a change of the order shows.


FORWARD_RULES: Final = SettingKind(
    "forward/", json_codec(ForwardRule), audit=Description("forward_rule", _describe_rule)
)


def rules_at(settings: LmdbSettings, name: bytes) -> list[ForwardRule]:
    """Return the rules whose suffix is a lower-cased name, without reading the others."""
    suffix = name_to_text(name)
    stored = settings.under(FORWARD_RULES.name(suffix)[:SETTING_NAME_BYTES])
    return [rule for rule in FORWARD_RULES.decode_all(stored.items()).values() if rule.suffix == suffix]
