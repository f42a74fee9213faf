"""Checks what belongs in `aspen.base.limits`, and the relations between the limits of different modules."""

import ast
import re
from collections import defaultdict

from aspen.base import limits
from aspen.base.happy_eyeballs import DIAL_NEXT_MS
from aspen.base.limits import format as format_limits
from aspen.cli.node.run import SHUTDOWN_LEADER_TRANSFER_MS
from aspen.cli.node.service import SHUTDOWN_FORCED_MS
from aspen.client.cluster import CLIENT_WATCH_IDLE_TIMEOUT_MS
from aspen.cluster.audit.membership import AUDIT_MEMBERSHIP_GRACE_MS
from aspen.cluster.audit.notes import AUDIT_LINE_CHARS, AUDIT_NOTE_LINES
from aspen.cluster.currency import CONTACT_LOST_MS
from aspen.cluster.lag import LAG_EVIDENCE_MS
from aspen.cluster.replacement import REPLACE_POLL_MS
from aspen.dns.cache.responder import DNS_ZONE_LOOKUPS
from aspen.dns.dnssec.online import DNSSEC_ONLINE_S, DNSSEC_ONLINE_STEP_S
from aspen.dns.zones.tsig_keys import TSIG_KEY_NAME_CHARS
from aspen.http.idempotency import STORED_REFUSAL_CHARS
from aspen.http.server.service import HTTP_HEARTBEAT_MS
from aspen.nameserver.doq import DOQ_HANDSHAKES, DOQ_RETRY_ABOVE, DOQ_STREAM_BYTES, DOQ_WINDOW_BYTES
from aspen.nameserver.forward import (
    DNS_FORWARD_BUFFER_BYTES,
    DNS_FORWARD_BYTES,
    DNS_UPSTREAM_LIGHT_BURST,
    DNS_UPSTREAM_RESERVE,
)
from aspen.nameserver.forwarded_queries import DNS_UPSTREAM_DATAGRAMS_BURST
from aspen.nameserver.large_replies import DNS_UDP_RESOLVER_BYTES
from aspen.nameserver.queries.exchange import QUERY_POLL_WAIT_MS, QUERY_WATCH_EXPIRY_MS
from aspen.nameserver.queries.watches import QUERY_FILTER_BYTES
from aspen.nameserver.query_sampler import QUERY_WATCH_REPLY_BYTES
from aspen.nameserver.query_samples import QUERY_MESSAGE_BYTES
from aspen.nameserver.udp import DNS_WORKER_STOP_MS, DNS_WORKER_STUCK_MS
from aspen.node.acme import CERTIFICATE_WARN_FRACTION
from aspen.node.bootstrap import BOOTSTRAP_TICK_MS
from aspen.node.currency import CURRENCY_POLL_MS
from aspen.node.dns import DNS_STALENESS_POLL_MS
from aspen.node.front_end import FRONT_END_DEGRADED_MS
from aspen.node.join_server import JOIN_TICKET_CLIENTS
from aspen.operations.checks import CHECK_CONFIG_BYTES
from aspen.peers.connection import NET_HANDSHAKE_MS
from aspen.peers.discovery.core.bootstrap import BOOTSTRAP_ALIVE_MS, BOOTSTRAP_CONTACTS
from aspen.peers.discovery.core.gossip import (
    GOSSIP_IDS,
    GOSSIP_MAX_AGE_MS,
    GOSSIP_NODE_TTL_MS,
    GOSSIP_PEER_TIMEOUT_MS,
    GOSSIP_RECENT_MS,
)
from aspen.peers.discovery.core.join import JOIN_FRAME_BYTES
from aspen.peers.endpoint import NET_IDLE_MS, NET_LOOPBACK_DATAGRAM_BYTES
from aspen.peers.handshake import NET_HELLO_BYTES
from aspen.peers.link import NET_RELAY_AFTER_MS, NET_SEND_BACKLOG_BYTES
from aspen.peers.nat_relay.client import RELAY_RECONNECT_MAX_MS
from aspen.peers.nat_relay.core import RELAY_DATAGRAM_BYTES
from aspen.pkarr.dht_publisher import DHT_REPUBLISH_SKIP_MS
from aspen.pkarr.dht_republish import DHT_REPUBLISH_MS, DHT_REPUBLISH_URGENT_MS
from aspen.pkarr.front_end.channel import FRONT_END_BATCH_BYTES, FRONT_END_DATAGRAM_BYTES
from aspen.pkarr.front_end.supervisor import FRONT_END_RESTART_MAX_MS
from aspen.pkarr.front_end.tunnel import FRONT_END_WINDOW_BYTES
from aspen.raft.core.pending import RAFT_PROPOSAL_BATCH_BYTES
from aspen.raft.core.state import RAFT_INFLIGHT_BYTES, RAFT_MESSAGE_BYTES
from aspen.raft.shell.disk_faults import DISK_REPORT_MS
from aspen.raft.shell.snapshots import (
    SNAPSHOT_DISK_FULL_MS,
    SNAPSHOT_REQUEST_TIMEOUT_MS,
    SNAPSHOT_SUPERSEDE_MS,
)
from aspen.services.checks.core.config import CHECK_PROPAGATION_MS
from aspen.services.checks.prober import CHECK_OUTPUT_CHARS
from aspen.transport.quic.internals import NET_RECEIVE_WINDOW_BYTES, NET_STREAM_WINDOW_BYTES
from aspen.transport.tls.acme import (
    ACME_ALPN_NAMES,
    ACME_ORDER_MS,
    ACME_RENEW_FRACTION,
    ACME_RENEW_LATEST_FRACTION,
    ACME_RENEW_SHORT_FRACTION,
)
from aspen.zones.draft.staging import ZONE_STAGE_KEEPALIVE_MS
from aspen.zones.primary.update import DNS_UPDATES_REMEMBERED_MS
from aspen.zones.secondary.catalog_consumer import CATALOG_AXFR_SLOTS
from aspen.zones.secondary.refresh import ZONE_REFRESH_AXFR_SLOTS
from tests.support import REPOSITORY

CONSTANT = re.compile(r"\b[A-Z][A-Z0-9_]+\b")
PACKAGE = REPOSITORY / "aspen/base/limits"


def test_limit_with_one_user_is_documented_or_part_of_the_format():
    users = defaultdict(set)
    for file in (REPOSITORY / "aspen").rglob("*.py"):
        source = file.read_text("utf-8")
        if file.parent == PACKAGE:
            for statement in ast.parse(source).body:
                if isinstance(statement, ast.AnnAssign):  # A limit uses those from which it is derived.
                    for name in CONSTANT.findall(ast.unparse(statement.value)):
                        users[name].add(statement.target.id)
        elif "limits" in source:
            for name in CONSTANT.findall(source):
                users[name].add(file)
    manual = [REPOSITORY / "scripts/limits.md.in", *(REPOSITORY / "docs").rglob("*.md")]
    documented = {name for page in manual for name in CONSTANT.findall(page.read_text("utf-8"))}
    others = vars(limits).keys() - vars(format_limits).keys() - documented
    misplaced = {
        name: user
        for name in others
        for user in users[name]
        if len(users[name]) == 1 and user not in vars(limits)
    }
    assert not misplaced, "Move each of these limits into the module that uses it."


def test_relations_of_audit_limits():
    assert limits.AUDIT_RECORD_MS < AUDIT_MEMBERSHIP_GRACE_MS
    # A note has two lists of lines, and a character takes up to four bytes.
    assert 2 * AUDIT_NOTE_LINES * 4 * AUDIT_LINE_CHARS < limits.AUDIT_DESCRIPTION_BYTES


def test_relations_of_checks_limits():
    assert CHECK_CONFIG_BYTES < limits.SETTING_VALUE_BYTES
    # All verdicts of a voter share one key. An output is ASCII, but each character may need an escape in
    # JSON.
    assert limits.CHECK_ADDRESSES * (2 * CHECK_OUTPUT_CHARS + 200) < limits.KV_VALUE_BYTES
    # With the defaults, a dead address leaves DNS within 20 seconds, even if its probes time out.
    assert (
        limits.CHECK_THRESHOLD * limits.CHECK_EVERY_MS + limits.CHECK_EVERY_MS * 2 // 5 + CHECK_PROPAGATION_MS
        <= 20_000
    )


def test_relations_of_discovery_limits():
    assert limits.TICKET_CHARS < JOIN_FRAME_BYTES
    assert (
        limits.GOSSIP_ANNOUNCE_MS
        < GOSSIP_RECENT_MS
        < GOSSIP_PEER_TIMEOUT_MS
        < GOSSIP_NODE_TTL_MS
        < GOSSIP_MAX_AGE_MS
    )
    assert 4 * BOOTSTRAP_TICK_MS < BOOTSTRAP_ALIVE_MS < limits.BOOTSTRAP_PROPOSAL_TIMEOUT_MS


def test_relations_of_dns_limits():
    assert limits.DNS_UDP_EDNS_BYTES <= DNS_UDP_RESOLVER_BYTES < limits.DNS_UDP_LARGE_BYTES
    assert limits.DNS_QUERY_BYTES + 1_024 < DNS_FORWARD_BYTES
    assert DNS_UPSTREAM_LIGHT_BURST < DNS_UPSTREAM_RESERVE < limits.DNS_UPSTREAM_BURST
    assert limits.DNS_UPSTREAM_BURST < DNS_UPSTREAM_DATAGRAMS_BURST
    # A full report fits in a message, and so do the filters of all watches.
    assert (
        limits.QUERY_REPORT_SAMPLES * (QUERY_WATCH_REPLY_BYTES + limits.DNS_NAME_BYTES + 128)
        < QUERY_MESSAGE_BYTES
    )
    assert limits.QUERY_WATCHES * (QUERY_FILTER_BYTES + 1_024) < QUERY_MESSAGE_BYTES
    assert DNS_ZONE_LOOKUPS > 2 * limits.ZONES  # The cache has room for every zone.
    assert DOQ_STREAM_BYTES == 2 + limits.DNS_TCP_MESSAGE_BYTES < DOQ_WINDOW_BYTES
    assert DOQ_RETRY_ABOVE < DOQ_HANDSHAKES < limits.DOQ_CONNECTIONS
    assert 2 * DNS_STALENESS_POLL_MS < limits.DNS_TICK_MS * 4 < DNS_WORKER_STUCK_MS
    # A worker receives the signing keys of a pkarr origin in a single message.
    assert limits.SETTING_VALUE_BYTES < DNS_FORWARD_BUFFER_BYTES // 2


def test_relations_of_dnssec_limits():
    assert DNSSEC_ONLINE_STEP_S < DNSSEC_ONLINE_S < limits.DNSSEC_MAX_CACHE_TTL_S


def test_relations_of_front_end_limits():
    assert FRONT_END_BATCH_BYTES + FRONT_END_WINDOW_BYTES < FRONT_END_DATAGRAM_BYTES
    assert FRONT_END_RESTART_MAX_MS < FRONT_END_DEGRADED_MS  # A worker that keeps failing is always reported.


def test_relations_of_http_limits():
    assert HTTP_HEARTBEAT_MS < limits.HTTP_SEND_MS


def test_relations_of_net_limits():
    assert limits.NET_STREAMS * NET_STREAM_WINDOW_BYTES <= NET_RECEIVE_WINDOW_BYTES
    assert NET_HELLO_BYTES < limits.NET_UNAUTHENTICATED_BYTES < NET_RECEIVE_WINDOW_BYTES
    assert limits.NET_DATAGRAM_BYTES <= NET_LOOPBACK_DATAGRAM_BYTES <= 16_384
    assert DIAL_NEXT_MS < NET_RELAY_AFTER_MS < limits.NET_DIAL_MS < NET_HANDSHAKE_MS < NET_IDLE_MS
    assert (
        limits.NET_DATAGRAM_BYTES
        <= RELAY_DATAGRAM_BYTES
        < limits.RELAY_FRAME_BYTES
        < limits.RELAY_BYTES_BURST
    )
    assert RELAY_RECONNECT_MAX_MS < NET_IDLE_MS // 2


def test_relations_of_pkarr_limits():
    assert DHT_REPUBLISH_SKIP_MS + DHT_REPUBLISH_MS + DHT_REPUBLISH_URGENT_MS < limits.DHT_ITEM_LIFE_MS


def test_relations_of_queries_limits():
    assert 2 * QUERY_POLL_WAIT_MS < limits.QUERY_MEMBER_TIMEOUT_MS < QUERY_WATCH_EXPIRY_MS // 2


def test_relations_of_raft_limits():
    # Evidence must survive being passed on, but must expire before an election has used up the allowance.
    assert 3 * limits.LAG_POLL_MS < LAG_EVIDENCE_MS < limits.LAG_ALLOWED_MS
    # The manual promises that a watch leaves a stalled node within ten seconds.
    assert (
        limits.LAG_POLL_MS
        + max(CONTACT_LOST_MS, limits.LAG_ALLOWED_MS)
        + limits.STALLED_WAIT_MS
        + 2 * CURRENCY_POLL_MS
        <= 10_000
    )
    assert RAFT_PROPOSAL_BATCH_BYTES + limits.RAFT_ENTRY_BYTES < limits.RAFT_FRAME_BYTES


def test_relations_of_tls_limits():
    # A CA may connect several times for each name.
    assert 3 * ACME_ALPN_NAMES < limits.TLS_HANDSHAKES_PER_CLIENT
    # The previous leader's order must end before the next attempt.
    assert ACME_ORDER_MS < limits.ACME_RETRY_MIN_MS


def test_relations_of_zones_limits():
    assert DNS_UPDATES_REMEMBERED_MS >= 2_000 * limits.TSIG_FUDGE_S  # Twice the fudge, in milliseconds.
    assert TSIG_KEY_NAME_CHARS + 8 < limits.SETTING_NAME_BYTES
    # Each transfer in the three AXFR pools uses up to three stages (records, signatures and NSEC3). A stage
    # must remain for imports.
    assert 3 * (2 * ZONE_REFRESH_AXFR_SLOTS + CATALOG_AXFR_SLOTS) < limits.ZONE_STAGES


def test_relations_between_areas():
    assert (
        CERTIFICATE_WARN_FRACTION
        < ACME_RENEW_LATEST_FRACTION
        < ACME_RENEW_FRACTION
        < ACME_RENEW_SHORT_FRACTION
    )
    # A client must see its zone import make progress before it times out.
    assert 2 * ZONE_STAGE_KEEPALIVE_MS < limits.CLIENT_IDLE_TIMEOUT_MS
    assert RAFT_MESSAGE_BYTES <= RAFT_INFLIGHT_BYTES <= NET_SEND_BACKLOG_BYTES
    assert limits.RAFT_FRAME_BYTES < NET_RECEIVE_WINDOW_BYTES
    # The flow control window advances only in steps of a quarter, so up to a quarter of it can be
    # unavailable. A frame must fit into the other three quarters.
    assert limits.SNAPSHOT_FRAME_BYTES < NET_STREAM_WINDOW_BYTES * 3 // 4
    assert JOIN_TICKET_CLIENTS < limits.NET_UNAUTHENTICATED < limits.NET_CONNECTIONS
    assert limits.RAFT_MEMBERS < limits.GOSSIP_PEERS < GOSSIP_IDS
    # During bootstrap, the contacts that have responded must leave room for those that haven't yet.
    assert 4 * limits.RAFT_MEMBERS <= BOOTSTRAP_CONTACTS
    assert HTTP_HEARTBEAT_MS < CLIENT_WATCH_IDLE_TIMEOUT_MS < limits.CLIENT_IDLE_TIMEOUT_MS
    # A member's report of a disk fault expires after the member timeout, so it must be repeated more often.
    assert 2 * DISK_REPORT_MS < limits.NET_MEMBER_TIMEOUT_MS
    # A member without space for a snapshot must keep reporting a full disk until the leader's next poll.
    assert REPLACE_POLL_MS < SNAPSHOT_DISK_FULL_MS
    assert limits.NET_DIAL_MS + SNAPSHOT_SUPERSEDE_MS < SNAPSHOT_REQUEST_TIMEOUT_MS
    assert (
        SHUTDOWN_LEADER_TRANSFER_MS + limits.SHUTDOWN_MS + 2 * limits.TLS_CLOSE_MS + DNS_WORKER_STOP_MS
        < SHUTDOWN_FORCED_MS
    )
    # A refusal has three texts, and JSON needs up to six bytes for a character.
    assert 3 * 6 * STORED_REFUSAL_CHARS + 100 <= limits.KV_REQUEST_RESULT_BYTES
