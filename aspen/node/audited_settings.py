"""Lists the cluster settings whose declarations tell the audit log how to treat them."""

from __future__ import annotations

from typing import Any, Final

from aspen.cluster.live_config import SHARED_VALUES
from aspen.cluster.notifications.destinations import DESTINATIONS, RECORDS
from aspen.http.grants import GRANTS
from aspen.http.revoked_secrets import REVOKED_SECRETS
from aspen.http.tokens import HAS_SUPPLIED_SECRETS, STORED_TOKENS
from aspen.pkarr.relay.publish_policy import ALLOWED, DENIED
from aspen.services.checks.store import CHECK_CONFIGS
from aspen.state.overdue_work import OVERDUE_WORK
from aspen.state.setting_kinds import Declaration
from aspen.state.zones.aliases import STORED_ALIASES
from aspen.state.zones.catalog_apex import CATALOG_APEX
from aspen.state.zones.forward_rules import FORWARD_RULES
from aspen.state.zones.tsig_keys import STORED_TSIG_KEYS
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS
from aspen.zones.aliases.failures import FAILURE_REPORT
from aspen.zones.dnssec.chain_status import BOGUS_CHAINS, CHAINS
from aspen.zones.dnssec.chain_warnings import LOST_DS, ROLLOVER_WAITS
from aspen.zones.draft.attributes import ZONE_ATTRIBUTES
from aspen.zones.edit.delegation_notes import KEPT_DELEGATIONS
from aspen.zones.routes.defaults import DEFAULT_NAMESERVERS
from aspen.zones.secondary.catalog_state import CONSUMER_CONFIGS, CONSUMER_STATUSES

AUDITED_SETTINGS: Final[tuple[Declaration[Any], ...]] = (
    ALLOWED,
    BOGUS_CHAINS,
    CATALOG_APEX,
    CHAINS,
    CHECK_CONFIGS,
    CONSUMER_CONFIGS,
    CONSUMER_STATUSES,
    DEFAULT_NAMESERVERS,
    DENIED,
    DESTINATIONS,
    FAILURE_REPORT,
    KEPT_DELEGATIONS,
    FORWARD_RULES,
    GRANTS,
    HAS_SUPPLIED_SECRETS,
    LOST_DS,
    OVERDUE_WORK,
    RECORDS,
    REVOKED_SECRETS,
    ROLLOVER_WAITS,
    SHARED_VALUES,
    STORED_ALIASES,
    STORED_TOKENS,
    STORED_TSIG_KEYS,
    VIEW_DEFINITIONS,
    ZONE_ATTRIBUTES,
)
