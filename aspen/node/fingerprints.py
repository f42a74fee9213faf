"""Where each kind of object with a fingerprint is stored, and who may get it (`aspen.http.conditions`)."""

from __future__ import annotations

from aspen.base.z32 import encode_key
from aspen.cluster.live_config import SHARED_VALUES
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.record_input import apex_from_text, zone_name_from_text
from aspen.dns.zones.variant_name import check_view_name
from aspen.errors import HttpError, InvariantViolation
from aspen.http.grants import GRANTS, check_subject
from aspen.http.permissions import ALL_ZONES, may_read_all_variants, zone_resource
from aspen.http.server.routing import Caller
from aspen.http.tokens import STORED_TOKENS, check_token_name
from aspen.operations.registry import parse_service
from aspen.operations.zone_data import ForwardRule
from aspen.pkarr.core.packet import parse_key
from aspen.pkarr.relay.publish_policy import ALLOWED, DENIED
from aspen.services.checks.store import CHECK_CONFIGS
from aspen.state.idempotency.conditions import Aspect, Subject
from aspen.state.zones.apply import SEALED_RINGS
from aspen.state.zones.forward_rules import FORWARD_RULES, rule_key
from aspen.state.zones.tsig_keys import STORED_TSIG_KEYS, stored_key_name
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS
from aspen.zones.secondary.catalog_state import CONSUMER_CONFIGS


def find_subject(caller: Caller, kind: str, name: str) -> Subject:
    if kind == "records":
        apex, view = zone_name_from_text(name)
        caller.require_record_access(apex, (), view)
        if not view and not may_read_all_variants(caller, apex):
            raise HttpError(
                403, "no_right", f"this covers variants, which the {caller.author_name} may not read"
            )
        return Subject(Aspect.RECORDS, CONSUMER_CONFIGS.prefix, apex, view)
    if kind in ("zone", "signing"):
        apex = apex_from_text(name)
        caller.require_access(zone_resource(apex), write=False)
        if kind == "signing":
            return Subject(Aspect.SIGNING, SEALED_RINGS.prefix, apex)
        return Subject(Aspect.ZONE, CONSUMER_CONFIGS.prefix, apex)
    if kind in ("allowed-key", "denied-key"):
        caller.require_access("packets", write=False)
        key_list = ALLOWED if kind == "allowed-key" else DENIED
        return Subject(Aspect.SETTING, key_list.name(encode_key(parse_key(name))))
    if kind in ("view", "forward"):
        caller.require_access(ALL_ZONES, write=False)
    elif caller.is_scoped:
        raise HttpError(403, "no_right", f"the {caller.author_name} may not read a {kind}")
    return Subject(Aspect.SETTING, _setting_name(kind, name))


def _setting_name(kind: str, name: str) -> str:
    match kind:
        case "view":
            return VIEW_DEFINITIONS.name(check_view_name(name))
        case "forward":
            suffix, view = zone_name_from_text(name)
            return FORWARD_RULES.name(rule_key(ForwardRule(name_to_text(suffix), view, servers=())))
        case "check":
            return CHECK_CONFIGS.name(parse_service(name))
        case "grant":
            return GRANTS.name(check_subject(name))
        case "token":
            return STORED_TOKENS.name(check_token_name(name))
        case "tsig-key":
            return STORED_TSIG_KEYS.name(stored_key_name(name_to_text(name_from_text(name))))
        case "config":
            return SHARED_VALUES.name
    raise InvariantViolation(f"the kind {kind} has no setting")
