"""Which types of commands all members can apply, so that members of different versions have the same state.

Each type of command has a *level*: 1 for those of the first release, and one more with each release that adds
types (a command with one more field is a new type). A member applies commands up to its own level, `LEVEL`,
and halts at others: if it skipped them, its state would differ.

So a type must not be proposed before all members can apply it. Each member writes its level into a setting of
the cluster, and the leader raises the *cluster's level* to the lowest of them
(`aspen.cluster.level`). It never falls, since older versions can't read the log or the state any
more: they refuse to start.
"""

from __future__ import annotations

from typing import Final

from aspen.errors import StorageError
from aspen.state.commands import ClockRewind, Command
from aspen.state.packets.commands import PacketReplace, PacketsEvict, PacketsFrom, PacketsPut
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones import commands as zones

FIRST_LEVEL: Final = 1
LEVEL: Final = 6
"""Of this version. Raised with `LEVELS`."""
LEVELS: Final[dict[type[Command], int]] = {
    zones.ZoneEdit: 2,
    zones.ZoneChunk: 2,
    PacketReplace: 2,
    zones.ZoneStep: 3,
    zones.ZoneSign: 3,
    zones.ZonePresigned: 3,
    zones.ZoneUnsign: 3,
    zones.ZoneFollow: 3,
    zones.ZoneRefresh: 3,
    zones.ZoneNotice: 3,
    PacketsPut: 4,
    zones.ZoneBy: 5,
    zones.ZoneRestore: 5,
    zones.ZoneForget: 5,
    ClockRewind: 6,
    PacketsFrom: 6,
    PacketsEvict: 6,
}
"""Types of commands above the first level."""
KEYED_ACL_LEVEL: Final = 6
"""From this level on, a zone's ACLs may have entries `NETWORK#KEY`. Older members would store them unchanged,
but then refuse every client of that ACL."""
CLOCK_PROBE_LEVEL: Final = 6
"""Members of this level answer probes of their clocks. Older ones would log them as malformed frames."""
RENEWAL_JOURNAL_LEVEL: Final = 6
"""From this level on, members defer renewals. Until then, a node may still return to an older version."""
CLUSTER_SETTING: Final = "cluster-level"
MEMBER_SETTING: Final = "cluster-level/{}"


def required_level(command: Command) -> int:
    """The level that the cluster must have before a command may be proposed."""
    level = LEVELS.get(type(command), FIRST_LEVEL)
    match command:
        case zones.ZoneBy(command=inner) | zones.ZoneStep(child=inner) if inner is not None:
            return max(level, required_level(inner))
    settings = getattr(command, "settings", None)
    if settings is not None and any("#" in entry for entry in (*settings.transfer_acl, *settings.update_acl)):
        return max(level, KEYED_ACL_LEVEL)
    return level


def cluster_level(settings: LmdbSettings) -> int:
    """The level that every member can apply."""
    return _level(settings.get(CLUSTER_SETTING))


def level_in(store: TableStore, txn: Txn) -> int:
    """The cluster's level as a transaction sees it."""
    return _level(txn.get(CLUSTER_SETTING.encode(), db=store.tables["settings"]))


def member_level(settings: LmdbSettings, node_id: int) -> int:
    """The level that a member has announced."""
    return _level(settings.get(MEMBER_SETTING.format(node_id)))


def check_level(settings: LmdbSettings, own: int = LEVEL) -> None:
    """Raises `StorageError` if this version is too old for the state."""
    needed = cluster_level(settings)
    if needed > own:
        raise StorageError(
            f"this cluster has moved on to commands of level {needed}, and this version of Aspen knows "
            f"level {own}: start the newer version again (docs/how-to/upgrade.md)"
        )


def _level(value: bytes | None) -> int:
    return FIRST_LEVEL if value is None else int(value)
