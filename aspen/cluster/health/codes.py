"""Every kind of problem, with its severity, wording, remedy and health check.

Alerts and scripts match the names, so those must not change. docs/reference/health.md lists them.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from aspen.cluster.health import checks
from aspen.cluster.health.checks import Check
from aspen.cluster.health.report import Code
from aspen.operations.node_types import HealthState
from aspen.operations.problems import Severity, SubjectKind

CODES: Final[dict[str, Code]] = {}
"""All codes by name."""


def _define(
    name: str,
    severity: Severity,
    kind: SubjectKind,
    headline: str,
    remedy: str,
    *,
    needs_leader: bool = False,
    degrades: Check | None = None,
    fails: Check | None = None,
) -> Code:
    """On a node that observes the problem, the check `degrades` is degraded, or `fails` is unhealthy."""
    code = Code(name, severity, kind, headline, remedy, needs_leader)
    CODES[name] = _with_check(code, degrades=degrades, fails=fails)
    return CODES[name]


def _with_check(code: Code, *, degrades: Check | None = None, fails: Check | None = None) -> Code:
    if fails is not None:
        return replace(code, check=fails, status=HealthState.UNHEALTHY)
    if degrades is not None:
        return replace(code, check=degrades, status=HealthState.DEGRADED)
    return replace(code, check=UNSET, status=UNSET)


# The cluster and its membership

NO_QUORUM: Final = _define(
    "no_quorum",
    "critical",
    "cluster",
    "The cluster has lost its quorum and can't accept changes",
    "Start or repair the failed members. If they are running, check the network between them and this node.",
    degrades=checks.MEMBERS,
)
NO_LEADER: Final = _define(
    "no_leader",
    "critical",
    "cluster",
    "The cluster has no leader and can't accept changes",
    "An election takes a few seconds. If this lasts, run `aspen peers` on each voter to check its "
    "connections.",
    degrades=checks.LEADER,
)
LEVEL_TOO_LOW: Final = _define(
    "level_too_low",
    "critical",
    "cluster",
    "Upgraded members can't accept changes",
    "Upgrade or stop the members that run an old release. If those are down, make an upgraded member the "
    "leader with `aspen cluster transfer-leader`.",
    needs_leader=True,
    degrades=checks.FEATURE_LEVEL,
)
MEMBER_UNREACHABLE: Final = _define(
    "member_unreachable",
    "critical",
    "member",
    "{subject} is unreachable",
    "Start the member, or check its network. If it is lost, remove it from the cluster and add a "
    "replacement.",
    degrades=checks.MEMBERS,
)
MEMBER_LINK_DOWN: Final = _define(
    "member_link_down",
    "warning",
    "member",
    "{subject} is running, but not all members can reach it",
    "Allow traffic to quic_port between all members, or add a NAT relay. "
    "`aspen peers` shows the connections of each.",
    needs_leader=True,
    degrades=checks.MEMBERS,
)
ADDRESS_LOST: Final = _define(
    "address_lost",
    "critical",
    "member",
    "{subject} can't be reached where it listens",
    "Give the machine that address again, or correct `host` and restart the node.",
    fails=checks.LISTENERS,
)
RELAY_ON_VOTER: Final = _define(
    "relay_on_voter",
    "warning",
    "cluster",
    "One voter's failure would cut {members} off from further voters",
    "Add a second NAT relay to iroh.relay_urls. See docs/how-to/discovery.md.",
)
MEMBER_BEHIND: Final = _define(
    "member_behind",
    "warning",
    "member",
    "{subject} is out of sync",
    "Stop no other voter until it has caught up. If it doesn't, check its disk and its connection to the "
    "leader with `aspen peers`.",
    needs_leader=True,
    degrades=checks.REPLICATION,
)
MEMBER_REMOVED: Final = _define(
    "member_removed",
    "critical",
    "member",
    "{subject} was removed from the cluster, and its data is no longer updated",
    "Stop the node, or add it again with `aspen cluster add-learner` and restart it.",
    fails=checks.MEMBERSHIP,
)
NOT_A_MEMBER: Final = _define(
    "not_a_member",
    "warning",
    "member",
    "{subject} is not part of a cluster yet",
    "Add the node with `aspen cluster add-learner`, or create a cluster with `aspen cluster init`.",
    degrades=checks.MEMBERSHIP,
)
VOTERS_MISSING: Final = _define(
    "voters_missing",
    "warning",
    "cluster",
    "The cluster has too few voters",
    "Add a voter: run `aspen cluster ticket --setup` on a member and `aspen setup --join` on a new machine, "
    "or promote a learner with `aspen cluster promote`. With `auto_cluster`, start a node without data.",
    degrades=checks.MEMBERS,
)
SETTINGS_DIFFER: Final = _define(
    "settings_differ",
    "warning",
    "cluster",
    "The members disagree on settings that should be equal",
    "Share one value with `aspen config set`, and remove the local values that `aspen config list` shows.",
    needs_leader=True,
)
MEMBER_DIVERGED: Final = _define(
    "member_diverged",
    "critical",
    "member",
    "The data of {subject} is damaged",
    "The member repairs itself from an intact one. If this lasts, run `aspen health` on it.",
    fails=checks.DATA_INTEGRITY,
)
STORE_DAMAGED: Final = _define(
    "store_damaged",
    "critical",
    "member",
    "The data of {subject} is damaged",
    "Test the machine's disk and memory before the node serves again.",
    fails=checks.DATA_INTEGRITY,
)
REPAIRS_REPEATED: Final = _define(
    "repairs_repeated",
    "warning",
    "member",
    "The store of {subject} was repaired repeatedly",
    "Test the machine's memory, and replace the disk. Then delete repairs.json in the data directory.",
)
DATA_SPLIT: Final = _define(
    "data_split",
    "critical",
    "cluster",
    "The members' data differs, and no majority agrees",
    "Compare the members with `aspen cluster check`. docs/how-to/troubleshoot.md has the repair.",
    degrades=checks.DATA_INTEGRITY,
)
BACKUPS_STOPPED: Final = _define(
    "backups_stopped",
    "warning",
    "cluster",
    "Backups have stopped on {members}",
    "Check the job that runs `aspen cluster backup`. If you stopped it on purpose, delete backups.json from "
    "the data directory of those members.",
)
WORK_OVERDUE: Final = _define(
    "work_overdue",
    "warning",
    "cluster",
    "Background work is overdue",
    "Fix the cause, or look for a slow disk if none is named. The leader retries by itself.",
    needs_leader=True,
    degrades=checks.BACKGROUND_WORK,
)

# A member's machine and processes

DISK_FULL: Final = _define(
    "disk_full",
    "critical",
    "member",
    "{subject} has little or no disk space left",
    "Free some space, because a full disk blocks writes. `aspen node compact` shrinks the store.",
    fails=checks.DISK,
)
DISK_FILLING: Final = _define(
    "disk_filling",
    "warning",
    "member",
    "{subject} is running low on disk space",
    "Free some space, or enlarge the disk. `aspen node compact` shrinks the store.",
    degrades=checks.DISK,
)
DISK_FAILING: Final = _define(
    "disk_failing",
    "critical",
    "member",
    "The disk of {subject} is failing",
    "Check the device and the kernel's log (`dmesg`). The node recovers when its disk does.",
    fails=checks.DISK,
)
WRITER_FAILED: Final = _define(
    "writer_failed",
    "critical",
    "member",
    "{subject} can't store changes",
    "Check the end of the node's log and its disk, and then restart it.",
    fails=checks.DISK_WRITER,
)
STORE_FULL: Final = _define(
    "store_full",
    "critical",
    "member",
    "The store of {subject} is about to reach its maximum size",
    "Restart the node now, which reserves a larger memory map. A full map blocks even deletions.",
    fails=checks.STORE_SIZE,
)
STORE_FILLING: Final = _define(
    "store_filling",
    "warning",
    "member",
    "The store of {subject} is approaching its maximum size",
    "Restart the node soon, which reserves a larger memory map.",
    degrades=checks.STORE_SIZE,
)
STORE_NOT_LOCKED: Final = _define(
    "store_not_locked",
    "warning",
    "member",
    "{subject} can't lock its store in memory",
    "Raise the limit (`LimitMEMLOCK=` in systemd), or add memory.",
    degrades=checks.LOCKED_MEMORY,
)
FILES_EXHAUSTED: Final = _define(
    "files_exhausted",
    "critical",
    "member",
    "{subject} has almost no file descriptors left",
    "Raise the limit (`LimitNOFILE=` in systemd), or find the clients that open so many connections.",
    fails=checks.OPEN_FILES,
)
FILES_LOW: Final = _define(
    "files_low",
    "warning",
    "member",
    "{subject} is running low on file descriptors",
    "Raise the limit (`LimitNOFILE=` in systemd), or find the clients that open so many connections.",
    degrades=checks.OPEN_FILES,
)
DNS_WORKERS_DOWN: Final = _define(
    "dns_workers_down",
    "critical",
    "member",
    "{subject} doesn't answer DNS queries over UDP",
    "Check the node's log, and restart it.",
    fails=checks.UDP_WORKERS,
)
DNS_WORKER_FAILING: Final = _define(
    "dns_worker_failing",
    "warning",
    "member",
    "{subject} may miss DNS queries",
    "Check the node's log. Then reduce dns_server.workers, or add memory.",
    degrades=checks.UDP_WORKERS,
)
HTTP_WORKER_FAILING: Final = _define(
    "http_worker_failing",
    "warning",
    "member",
    "{subject} may drop HTTP requests",
    "Search the node's log for `put_worker`. Then reduce http_workers, or add memory.",
    degrades=checks.FRONT_END,
)
INTERNAL_ERRORS: Final = _define(
    "internal_errors",
    "warning",
    "member",
    "{subject} has had repeated internal errors",
    "Report a bug, with the tracebacks in the log and the output of `aspen version`.",
    degrades=checks.INTERNAL_ERRORS,
)
CLOCK_SKEWED: Final = _define(
    "clock_skewed",
    "warning",
    "member",
    "The clock of {subject} is wrong",
    "Enable NTP on all nodes (`timedatectl set-ntp true`).",
    degrades=checks.CLOCK,
)
CLOCK_UNCONFIRMED: Final = _define(
    "clock_unconfirmed",
    "warning",
    "member",
    "The clock of {subject} started in the past",
    "Enable NTP (`timedatectl set-ntp true`), or set the clock. If it is right, and was ahead before, run "
    "`aspen cluster confirm-clock` on that node.",
    degrades=checks.CLOCK,
)
CLOCKS_DISAGREE: Final = _define(
    "clocks_disagree",
    "warning",
    "cluster",
    "The cluster's time is unreliable",
    "Enable NTP on all nodes (`timedatectl set-ntp true`), and see docs/how-to/troubleshoot.md.",
    degrades=checks.CLOCK,
)

# What the members depend on

CERTIFICATE_EXPIRED: Final = _define(
    "certificate_expired",
    "critical",
    "cluster",
    "Clients reject the TLS certificate of {members}",
    "Renew the certificate. If `aspen setup` created it, run that again. With ACME, search the leader's log "
    "for `acme_order_failed`.",
    fails=checks.CERTIFICATE,
)
CERTIFICATE_EXPIRING: Final = _define(
    "certificate_expiring",
    "warning",
    "cluster",
    "The TLS certificate of {members} needs renewing",
    "Renew the certificate. If `aspen setup` created it, run that again. With ACME, search the leader's log "
    "for `acme_order_failed`.",
    degrades=checks.CERTIFICATE,
)
CERTIFICATE_PENDING: Final = _define(
    "certificate_pending",
    "warning",
    "cluster",
    "The cluster is waiting for its certificate",
    "The leader is checking the names in DNS, or ordering the certificate. Ask again in a minute: if "
    "something is in the way, another problem replaces this one.",
    needs_leader=True,
    degrades=checks.CERTIFICATE,
)
ACME_FAILING: Final = _define(
    "acme_failing",
    "warning",
    "cluster",
    "ACME isn't working as configured on {members}",
    "Check the leader's log for the error, and compare the members' TLS settings. See "
    "docs/how-to/encrypted-dns.md.",
    degrades=checks.CERTIFICATE,
)
DELEGATION_MISSING: Final = _define(
    "delegation_missing",
    "warning",
    "cluster",
    "The certificate is waiting for a delegation to the cluster",
    "Enter these records at the parent zone's provider, and open port 53. The certificate follows by itself.",
)
HTTPS_INCOMPLETE: Final = _define(
    "https_incomplete",
    "warning",
    "member",
    "{subject} can't serve or renew the cluster's certificate",
    "Correct this on that member. See docs/reference/tls-and-proxies.md.",
)
HTTPS_DIFFERS: Final = _define(
    "https_differs",
    "warning",
    "cluster",
    "The members' HTTPS settings differ",
    "Run `aspen config set acme_domains NAME` to give all members one certificate on port 443. Remove the "
    "local values that `aspen config list` shows.",
    needs_leader=True,
)
RESOLVERS_DOWN: Final = _define(
    "resolvers_down",
    "critical",
    "cluster",
    "No resolver works for {members}, so forwarded queries fail",
    "Check the resolvers and the firewall. See docs/how-to/forwarding.md.",
    degrades=checks.RESOLVERS,
)
RESOLVER_FAILING: Final = _define(
    "resolver_failing",
    "warning",
    "cluster",
    "A resolver is failing for {members}",
    "Check the resolver and the firewall. See docs/how-to/forwarding.md.",
    degrades=checks.RESOLVERS,
)
FORWARD_RULE_DOWN: Final = _define(
    "forward_rule_down",
    "critical",
    "rule",
    "{subject} has no working server on {members}",
    "Check that the servers answer the members' queries for the rule's domain. `aspen forward list` shows "
    "the rules.",
    degrades=checks.FORWARD_RULES,
)
FORWARD_RULE_FAILING: Final = _define(
    "forward_rule_failing",
    "warning",
    "rule",
    "{subject} has a failing server on {members}",
    "Check that the server answers the members' queries for the rule's domain. `aspen forward list` shows "
    "the rules.",
    degrades=checks.FORWARD_RULES,
)
SETTING_UNUSABLE: Final = _define(
    "setting_unusable",
    "warning",
    "member",
    "{subject} can't use the cluster's value of a setting, and keeps its last one",
    "`aspen config list` shows why. Change the shared value, or the member's own configuration.",
)
RESTART_PENDING: Final = _define(
    "restart_pending",
    "warning",
    "cluster",
    "A changed setting is waiting for a restart of {members}",
    "Restart these members, one at a time.",
)
DHT_UNREACHABLE: Final = _define(
    "dht_unreachable",
    "warning",
    "cluster",
    "The DHT can't be reached from {members}",
    "Check that the firewall lets IPv4 UDP out, and that the bootstrap nodes are up.",
    degrades=checks.DHT,
)
DHT_SLOW: Final = _define(
    "dht_slow",
    "warning",
    "cluster",
    "Packets expire from the DHT before they are republished",
    "Check that the DHT is reachable, or raise dns_server.dht_publish_per_sec.",
    degrades=checks.DHT,
)

# The pkarr relay

PROXY_UNTRUSTED: Final = _define(
    "proxy_untrusted",
    "warning",
    "cluster",
    "Publishers behind a proxy share one rate limit, pkarr.puts_per_address, and are refused by {members}",
    "If the proxy is yours, add its address to trusted_proxies on each node, and have it set "
    "X-Forwarded-For. Anybody can send that header, so block an address that you don't know in the firewall.",
)
PUBLISHERS_LIMITED: Final = _define(
    "publishers_limited",
    "warning",
    "cluster",
    "Publishers at one address exceed its rate limit, pkarr.puts_per_address, and are refused by {members}",
    "For your own endpoints behind a NAT, put a token from `aspen token create fleet --write relay` into "
    "their relay URL, or raise puts_per_address. Block an address that you don't know in the firewall.",
)
PUBLISHING_OVERLOADED: Final = _define(
    "publishing_overloaded",
    "warning",
    "cluster",
    "Publishers exceed the total rate limit, pkarr.puts_in_all, and are refused by {members}",
    "Raise puts_in_all with `aspen config set`, or spread the publishers over more members. If they are "
    "strangers, block them in the firewall, or set open_publishing to false and use a relay token.",
)
PACKET_STORE_FULL: Final = _define(
    "packet_store_full",
    "warning",
    "cluster",
    "The packets have reached pkarr.max_packets or pkarr.max_mib, and new keys are refused by {members}",
    "Raise max_packets or max_mib with `aspen config set`. If the publishers are strangers, block them in "
    "the firewall, or set open_publishing to false and use a relay token.",
)
PUBLISHERS_LOCKED_OUT: Final = _define(
    "publishers_locked_out",
    "warning",
    "cluster",
    "Keys that have published before lack a valid relay token, and are refused by {members}",
    "Put a token from `aspen token create fleet --write relay` into their relay URL, or check "
    "open_publishing and the allow list. If they should stay out, use `aspen pkarr remove` or "
    "`aspen pkarr deny add` on their keys, or block the address in the firewall.",
)

# Zones

ZONE_EXPIRED: Final = _define(
    "zone_expired",
    "critical",
    "zone",
    "{subject} has expired, and its queries get SERVFAIL",
    "Check its primary servers. `aspen zone show {name}` shows why the transfer fails.",
    degrades=checks.SECONDARY_ZONES,
)
ZONE_NOT_TRANSFERRED: Final = _define(
    "zone_not_transferred",
    "critical",
    "zone",
    "{subject} has never been transferred, and its queries get SERVFAIL",
    "Check its primary servers. `aspen zone show {name}` shows why the transfer fails.",
    degrades=checks.SECONDARY_ZONES,
)
ZONE_REFRESH_FAILING: Final = _define(
    "zone_refresh_failing",
    "warning",
    "zone",
    "{subject} can't be refreshed from its primary servers",
    "Repair the transfer before the zone expires. `aspen zone show {name}` shows why it fails.",
    needs_leader=True,
    degrades=checks.SECONDARY_ZONES,
)
CATALOG_FAILING: Final = _define(
    "catalog_failing",
    "warning",
    "zone",
    "{subject} is a catalog that can't be fully applied",
    "`aspen zone show {name}` shows what is wrong with the catalog or its members.",
    degrades=checks.CATALOGS,
)
ALIAS_FAILING: Final = _define(
    "alias_failing",
    "warning",
    "zone",
    "{subject} has an ALIAS whose addresses may be outdated",
    "`aspen zone check {name}` shows the reason for each name.",
    needs_leader=True,
    degrades=checks.ALIASES,
)
DNSSEC_BOGUS: Final = _define(
    "dnssec_bogus",
    "critical",
    "zone",
    "{subject} is rejected by validators, because its parent has a wrong DS record",
    "Remove that record from the parent or, if the zone is signed, replace it with the one from "
    "`aspen zone ds {name}`. Then run `aspen zone dnssec {name} --check-parent`.",
    degrades=checks.DNSSEC_CHAIN_OF_TRUST,
)
DNSSEC_DS_LOST: Final = _define(
    "dnssec_ds_lost",
    "warning",
    "zone",
    "{subject} is no longer protected by DNSSEC, because its DS record has vanished",
    "Give its parent the record from `aspen zone ds {name}` again, or stop signing the zone. Then run "
    "`aspen zone dnssec {name} --check-parent`.",
    degrades=checks.DNSSEC_CHAIN_OF_TRUST,
)
DNSSEC_ROLLOVER_STUCK: Final = _define(
    "dnssec_rollover_stuck",
    "warning",
    "zone",
    "{subject} has a DNSSEC rollover that is stuck",
    "`aspen zone dnssec {name}` shows which server it is waiting for, and how to go on.",
    degrades=checks.DNSSEC_CHAIN_OF_TRUST,
)
DNSSEC_EXPIRED: Final = _define(
    "dnssec_expired",
    "critical",
    "zone",
    "{subject} has expired DNSSEC signatures",
    "Import the zone again with new signatures.",
    fails=checks.SIGNATURES,
)
DNSSEC_EXPIRING: Final = _define(
    "dnssec_expiring",
    "warning",
    "zone",
    "{subject} has DNSSEC signatures that expire soon",
    "Import the zone again with new signatures.",
    degrades=checks.SIGNATURES,
)
DNSSEC_KEYS_LOCKED: Final = _define(
    "dnssec_keys_locked",
    "critical",
    "cluster",
    "DNSSEC keys can't be decrypted on {members}",
    "Set the secret that encrypted the keys as ASPEN_CLUSTER_SECRET_ACCEPTED, and restart the node. See "
    "docs/how-to/rotate-secrets.md.",
    degrades=checks.SIGNATURES,
)
DNSSEC_RENEWAL_FAILING: Final = _define(
    "dnssec_renewal_failing",
    "warning",
    "cluster",
    "DNSSEC signatures can't be renewed",
    "Check the leader's log for the reason, before the signatures expire.",
    needs_leader=True,
    degrades=checks.SIGNATURES,
)

# Services and failover

SERVICE_DOWN: Final = _define(
    "service_down",
    "critical",
    "service",
    "{subject} is down",
    "Repair its servers. `aspen service list {name}` shows why each check fails.",
)
SERVICE_DEGRADED: Final = _define(
    "service_degraded",
    "warning",
    "service",
    "{subject} has a failing server",
    "Repair or drain the server. `aspen service list {name}` shows why its check fails.",
)
SERVICE_UNDECIDABLE: Final = _define(
    "service_undecidable",
    "warning",
    "service",
    "{subject} may not fail over",
    "Give the abstaining voters a route to its addresses, or set check_local. `aspen service list {name}` "
    "shows which abstain.",
    needs_leader=True,
    degrades=checks.ADDRESS_CHECKS,
)
FAILOVER_DELAYED: Final = _define(
    "failover_delayed",
    "warning",
    "member",
    "{subject} can't take part in failover in time",
    "Check the network between the voters, and their disks.",
    needs_leader=True,
    degrades=checks.ADDRESS_CHECKS,
)

# Notifications

DESTINATION_FAILING: Final = _define(
    "destination_failing",
    "warning",
    "destination",
    "{subject} doesn't receive notifications",
    "Run `aspen notifications test {name}`, and correct the destination or remove it.",
)
NOTIFIER_MISSING: Final = _define(
    "notifier_missing",
    "warning",
    "member",
    "{subject} can't send notifications",
    "Install Aspen with the extra `notifications` on this member.",
)

# Circumstances in which a problem keeps its code, but has another effect on the observer's health

NO_LEADER_FOR_LONG: Final = _with_check(NO_LEADER, fails=checks.LEADER)
NO_QUORUM_OF_DISKS: Final = _with_check(NO_QUORUM, fails=checks.MEMBERS)
TWO_VOTERS: Final = _with_check(VOTERS_MISSING)
RECEIVING_FIRST_DATA: Final = _with_check(MEMBER_BEHIND, degrades=checks.MEMBERSHIP)
OTHER_BEHIND: Final = _with_check(MEMBER_BEHIND, degrades=checks.MEMBERS)
OTHER_DISK_FULL: Final = _with_check(DISK_FULL, degrades=checks.MEMBERS)
OTHER_DISK_FAILING: Final = _with_check(DISK_FAILING, degrades=checks.MEMBERS)
OTHER_DIVERGED: Final = _with_check(MEMBER_DIVERGED, degrades=checks.DATA_INTEGRITY)

EARLIER_STAGES: Final = {
    NO_QUORUM.name: NO_LEADER.name,
    MEMBER_UNREACHABLE.name: MEMBER_LINK_DOWN.name,
    DISK_FULL.name: DISK_FILLING.name,
    STORE_FULL.name: STORE_FILLING.name,
    FILES_EXHAUSTED.name: FILES_LOW.name,
    DNS_WORKERS_DOWN.name: DNS_WORKER_FAILING.name,
    CERTIFICATE_EXPIRED.name: CERTIFICATE_EXPIRING.name,
    RESOLVERS_DOWN.name: RESOLVER_FAILING.name,
    FORWARD_RULE_DOWN.name: FORWARD_RULE_FAILING.name,
    ZONE_EXPIRED.name: ZONE_REFRESH_FAILING.name,
    DNSSEC_EXPIRED.name: DNSSEC_EXPIRING.name,
    SERVICE_DOWN.name: SERVICE_DEGRADED.name,
}
"""The code that each of these replaces when a fault gets worse."""
