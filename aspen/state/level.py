"""Feature levels, which keep the state identical on members that run different versions.

Each command type has a *feature level*. The types of the first release have level 1, and each release that
adds types increments the level. (Adding a field to a command makes it a new type. Zone settings are the
exception: a command needs the level of the newest setting that it uses.) A member applies commands up to its
own level, `LEVEL`. It halts on a command of a higher level, because skipping the command would make its state
diverge from that of the other members.

A command type must therefore not be proposed until all members can apply it. Each member publishes its level
in a cluster setting, and the leader raises the *cluster's feature level* to the lowest published level
(`aspen.cluster.level`). The cluster's level never decreases. A version that supports only a lower level can't
read the log or the state, and refuses to start.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from aspen.base.networks import is_negated
from aspen.dns.zones.zone import SETTING_LEVELS, ZoneSettings
from aspen.errors import LevelTooLow, StorageError, with_advice
from aspen.state.audit.commands import Audited, AuditMembership, AuditTrim
from aspen.state.commands import ClockRewind, Command
from aspen.state.idempotency.commands import Idempotent
from aspen.state.idempotency.conditions import Conditional
from aspen.state.kv.commands import LeaseCheckpoint
from aspen.state.packets.commands import PacketReplace, PacketsEvict, PacketsFrom, PacketsPut
from aspen.state.setting_kinds import DECIMAL, TEXT, Setting, SettingKind, json_codec
from aspen.state.settings import LmdbSettings, SettingsSwap
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones import commands as zones
from aspen.state.zones.change import Wrapper, unwrap

FIRST_LEVEL: Final = 1
LEVEL: Final = 10
"""The feature level of this version. Raise it when adding a new level to `LEVELS`."""
LEVELS: Final[dict[type[Command], int]] = {
    zones.ZoneEdit: 2,
    zones.ZoneChunk: 2,
    PacketReplace: 2,
    zones.ZoneSignedDiff: 3,
    zones.ZoneSign: 3,
    zones.ZonePresigned: 3,
    zones.ZoneUnsign: 3,
    zones.ZoneSetPrimaries: 3,
    zones.ZoneRefresh: 3,
    zones.ZoneSecondaryStatus: 3,
    PacketsPut: 4,
    zones.ZoneAttributed: 5,
    zones.ZoneRestore: 5,
    zones.ZoneTrimHistory: 5,
    ClockRewind: 6,
    PacketsFrom: 6,
    PacketsEvict: 6,
    LeaseCheckpoint: 7,
    zones.ZoneLayers: 7,
    zones.ZoneAddSecondary: 7,
    zones.ZoneReconfigure: 7,
    zones.ZoneConfirm: 7,
    zones.ZoneCatalogMember: 7,
    Audited: 7,
    AuditMembership: 7,
    AuditTrim: 7,
    SettingsSwap: 7,
    zones.ZoneNsec3Chunk: 8,
    zones.ZoneRestrictedMember: 8,
    Idempotent: 9,
    Conditional: 9,
}
"""The feature level of each command type above the first level."""
KEYED_ACL_LEVEL: Final = 6
"""From this level on, a zone's ACLs may contain `NETWORK#KEY` entries, which require both an address and a
TSIG key. An older member can't parse such an entry, and would deny access to every client in that ACL."""
CLOCK_PROBE_LEVEL: Final = 6
"""From this level on, members respond to clock probes. Older members would log them as malformed frames."""
RENEWAL_JOURNAL_LEVEL: Final = 6
"""From this level on, members buffer packet renewals in a journal, which older versions can't read."""
MEMORY_RENEWAL_LEVEL: Final = 7
"""From this level on, the leader renews leases in memory. Older members look for renewals only in the log."""
CHECKED_ADDRESSES_LEVEL: Final = 7
"""From this level on, voters check addresses. An older voter would never vote, nor an older leader decide."""
ALIAS_PLACEHOLDER_LEVEL: Final = 7
"""From this level on, a name whose ALIAS has no addresses gets a placeholder record. An older member would
list it as an ordinary record, and leave it behind when it deletes the ALIAS."""
ALIAS_APPROVAL_LEVEL: Final = 8
"""The level from which an ALIAS notes the zones that its author may read."""
ALIAS_LIMIT_LEVEL: Final = 8
"""The level of the layer `AliasLimit`."""
NEGATED_NETWORKS_LEVEL: Final = 8
"""From this level on, views and a zone's ACLs may have negated networks. An older member can't parse them."""
ZONE_ONLY_LEVEL: Final = 8
"""The level of the resource `zone-only:NAME`, to which an older member would deny all access."""
FORWARD_RULES_LEVEL: Final = 8
"""From this level on, there may be forwarding rules. An older member would ask the general resolvers."""
LAG_REPORT_LEVEL: Final = 8
"""From this level on, members report their progress. Older members would log the request as malformed."""
CURRENCY_LEVEL: Final = 9
"""From this level on, members announce whether they are current. Older ones would log that as malformed."""
CHAIN_STATUS_LEVEL: Final = 9
"""From this level on, the chain status of signed zones is replicated."""
QUERIES_LEVEL: Final = 9
"""From this level on, members report their queries to each other, and know the resource `queries`."""
OVERDUE_WORK_LEVEL: Final = 8
"""From this level on, the leader replicates its report of overdue work."""
BOUND_PROPOSALS_LEVEL: Final = 9
"""From this level on, a forwarded proposal is valid in only one term. An older leader appends it in any."""
DELEGATION_LEVEL: Final = 9
"""The level of the layer `DelegationEntry`. From it on, every delegation has a note of its records."""
SUPPLIED_SECRETS_LEVEL: Final = 9
"""From this level on, users may supply token secrets. An older member would treat a request with such a token
that has been revoked like one without a token."""
PROBLEMS_LEVEL: Final = 10
"""A member with this level reports its problems to the others."""
NOTIFICATIONS_LEVEL: Final = 10
"""From this level on, there may be destinations for notifications. An older leader would send nothing."""
SHARED_SETTINGS_LEVEL: Final = 10
"""From this level on, the cluster may share settings. An older member would ignore them."""
REPAIR_LEVEL: Final = 10
"""From this level on, intact members refill damaged ones. An older member can't check its own store."""
CHAIN_WATCH_LEVEL: Final = 10
"""From this level on, unsigned zones keep a chain status, and vanished DS records and stuck rollovers are
recorded. An older leader would delete the former, and never update the latter."""
REVOKED_SECRETS_LEVEL: Final = 10
"""From this level on, the cluster lists revoked secrets. An older member would revoke one without a trace."""
AUDIT_LEVEL: Final = LEVELS[Audited]
"""From this level on, changes are recorded in the audit log."""
SIGNING_ALGORITHM_LEVELS: Final = {10: 7, 14: 7}
"""The level from which members can sign with a DNSSEC algorithm, if they couldn't from the start."""
CLUSTER_SETTING: Final = "cluster-level"
CLUSTER_LEVEL: Final = Setting(CLUSTER_SETTING, DECIMAL)
MEMBER_LEVELS: Final = SettingKind("cluster-level/", DECIMAL)
DASHBOARDS: Final = SettingKind("dashboard/", TEXT)
"""The address of each member's admin listener, as configured (`0.0.0.0:8080`)."""


class ProcessLabel(msgspec.Struct, frozen=True):
    """The part of `aspen.cluster.level.Process` that identifies a member in messages."""

    name: str = ""
    version: str = ""


PROCESS_LABELS: Final = SettingKind("member/", json_codec(ProcessLabel))
"""Members of an early release don't have this setting."""
MEMBER_SETTINGS: Final[tuple[SettingKind[Any], ...]] = (MEMBER_LEVELS, DASHBOARDS, PROCESS_LABELS)
"""The settings that each member publishes under its node ID."""


def required_level(command: Command) -> int:
    """Return the feature level that the cluster must have before `command` may be proposed."""
    level = _own_level(command)
    if isinstance(command, Audited) and command.command is not None:
        return max(level, required_level(command.command))
    if isinstance(command, Wrapper):  # An outer wrapper is newer than the one inside it.
        change = unwrap(command)
        if change.alias_limit is not None:
            level = max(level, ALIAS_LIMIT_LEVEL)
        if change.records_delegation:
            level = max(level, DELEGATION_LEVEL)
        return max(level, _own_level(change.requested))
    return level


def _own_level(command: Command) -> int:
    level = LEVELS.get(type(command), FIRST_LEVEL)
    settings = getattr(command, "settings", None)
    if settings is None:
        return level
    needed_level, _feature = settings_level(settings)
    return max(level, needed_level)


def settings_level(settings: ZoneSettings) -> tuple[int, str]:
    """Return the feature level that a zone's settings need, and the feature that needs it, if any."""
    needs = [(FIRST_LEVEL, "")]
    if any("#" in entry for entry in (*settings.transfer_acl, *settings.update_acl)):
        needs.append((KEYED_ACL_LEVEL, "NETWORK#KEY"))
    if any(map(is_negated, (*settings.query_acl, *settings.transfer_acl, *settings.update_acl))):
        needs.append((NEGATED_NETWORKS_LEVEL, "negated networks"))
    needs += [
        (level, f"the zone setting {name}")
        for name, level in SETTING_LEVELS.items()
        if getattr(settings, name)
    ]
    return max(needs)


def cluster_level(settings: LmdbSettings) -> int:
    """Return the cluster's feature level, which every member supports."""
    return _or_first_level(CLUSTER_LEVEL.get(settings))


def read_cluster_level(store: TableStore, txn: Txn) -> int:
    """Return the cluster's feature level as seen by `txn`."""
    encoded = txn.get(CLUSTER_SETTING.encode(), db=store.tables["settings"])
    return _or_first_level(CLUSTER_LEVEL.decode(encoded))


def member_level(settings: LmdbSettings, node_id: int) -> int:
    """Return the feature level that a member has announced."""
    return _or_first_level(MEMBER_LEVELS.get(settings, node_id))


def level_too_low(settings: LmdbSettings, level: int, feature: str) -> LevelTooLow:
    """Return the error for a feature that needs a higher level. It names the members to upgrade.

    `feature` completes the message "… runs a version that …".
    """
    node_ids = {int(key) for kind in MEMBER_SETTINGS for key in kind.keys(settings)}
    old_members = [
        _describe_member(settings, node_id)
        for node_id in sorted(node_ids)
        if member_level(settings, node_id) < level
    ]
    # A member that has published nothing yet is missing from the settings.
    members = ", ".join(old_members) or "all members"
    summary = (
        f"not every member of the cluster runs a version that {feature}. This needs feature level {level}, "
        f"but the cluster is at level {cluster_level(settings)}: upgrade {members} first"
    )
    return LevelTooLow(summary if old_members else with_advice(summary, " (see `aspen cluster status`)"))


def _describe_member(settings: LmdbSettings, node_id: int) -> str:
    process = PROCESS_LABELS.get(settings, node_id) or ProcessLabel()
    details = ", ".join(filter(None, (process.name, process.version)))
    return f"node {node_id} ({details})" if details else f"node {node_id}"


def check_level(settings: LmdbSettings, own: int = LEVEL) -> None:
    """Raise `StorageError` if this version is too old for the cluster's feature level."""
    required = cluster_level(settings)
    if required > own:
        raise StorageError(
            f"this cluster is at feature level {required}, but this version of Aspen supports only "
            f"level {own}: start the newer version again (docs/how-to/upgrade.md)"
        )


def _or_first_level(level: int | None) -> int:
    return FIRST_LEVEL if level is None else level
