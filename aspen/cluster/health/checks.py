"""Every health check of a node, in the order in which they are listed.

A check has no logic of its own. It fails while the node observes a problem whose code names it (see `codes`).
Monitors match the names, so those must not change. docs/reference/health.md lists them.
"""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.base.limits import DISK_WARN_PERCENT, FILES_WARN_PERCENT


class Check(msgspec.Struct, frozen=True):
    name: str
    passed: str
    """What `aspen doctor` says if the check passes."""
    is_public: bool = False
    """True if anybody may read the reason. It then names no subject, and the details must not either."""
    examples: int = 8
    """How many problems the reason describes. A caller must be allowed to know of all of these."""
    see: str = ""
    """A command that tells more, to which the reason refers."""
    has_headline: bool = True
    """False if the details of a problem say it all, so that the reason consists of them alone."""


DISK_WRITER: Final = Check("disk_writer", "the thread that writes to disk is responsive")
UDP_WORKERS: Final = Check("udp_workers", "no UDP worker is unresponsive or has restarted recently")
FRONT_END: Final = Check("front_end", "no front-end worker has failed recently")
LISTENERS: Final = Check("listeners", "the machine has the addresses that this node listens on")
MEMBERSHIP: Final = Check("membership", "this node is a member of a cluster", is_public=True)
LEADER: Final = Check("leader", "this node is not waiting for an election", is_public=True)
FEATURE_LEVEL: Final = Check("feature_level", "no member is too old for this node")
REPLICATION: Final = Check("replication", "this node is current", is_public=True)
DATA_INTEGRITY: Final = Check("data_integrity", "no member's data is known to be damaged")
MEMBERS: Final = Check("members", "all members are reachable and current")
DISK: Final = Check("disk", f"the disk responds, and is less than {DISK_WARN_PERCENT:g}% full")
STORE_SIZE: Final = Check(
    "store_size", f"the store fills less than {DISK_WARN_PERCENT:g}% of the space that is reserved for it"
)
OPEN_FILES: Final = Check(
    "open_files", f"less than {FILES_WARN_PERCENT:g}% of the file descriptors are in use"
)
CERTIFICATE: Final = Check("certificate", "no TLS certificate is about to expire")
SIGNATURES: Final = Check(
    "signatures", "no DNSSEC signature is about to expire", examples=1, see="aspen problems"
)
DNSSEC_CHAIN_OF_TRUST: Final = Check(
    "dnssec_chain_of_trust",
    "no DS record is known to be wrong or lost, and no rollover is stuck",
    see="aspen zone dnssec",
)
SECONDARY_ZONES: Final = Check(
    "secondary_zones", "no secondary zone is failing to refresh", see="aspen zone show"
)
CATALOGS: Final = Check("catalogs", "the consumed catalog zones have no errors", see="aspen zone show")
ALIASES: Final = Check("aliases", "no ALIAS is failing to update", examples=1, see="aspen zone check")
LOCKED_MEMORY: Final = Check("locked_memory", "the store is locked in memory")
INTERNAL_ERRORS: Final = Check("internal_errors", "there have been no repeated internal errors recently")
CLOCK: Final = Check("clock", "this node's clock agrees with the cluster's", see="aspen problems")
RESOLVERS: Final = Check("resolvers", "no upstream resolver is down or returns only errors")
FORWARD_RULES: Final = Check("forward_rules", "no server of a forwarding rule is down or returns only errors")
DHT: Final = Check(
    "dht",
    "the DHT is reachable, and no packet expires from it before it is republished",
    see="aspen problems",
)
ADDRESS_CHECKS: Final = Check(
    "address_checks", "enough voters can probe each checked address", is_public=True, see="aspen service list"
)
BACKGROUND_WORK: Final = Check("background_work", "no background work is overdue", has_headline=False)

CHECKS: Final = {check.name: check for check in list(globals().values()) if isinstance(check, Check)}
"""All checks by name."""
