"""The request and response bodies of the operations on the cluster and its members."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from aspen.base import limits
from aspen.operations.registry import TargetGroup

Targets = list[TargetGroup]
NodeId = Annotated[int, msgspec.Meta(ge=1, le=limits.RAFT_NODE_ID)]
TimeoutMs = Annotated[int, msgspec.Meta(ge=0, le=limits.CONTROL_MAX_MS)]


class MemberStatus(msgspec.Struct, frozen=True):
    node_id: int
    endpoint_id: str
    """The member's public key, in z-base-32."""
    role: str
    """`voter` or `learner`."""
    addresses: tuple[str, ...]
    """The `host:port` addresses of the member's QUIC endpoint."""
    reachable: bool = True
    """Whether the responding node is receiving messages from this member."""
    dashboard: str = ""
    """The URL of the member's dashboard, or empty if it is reachable only locally."""
    name: str = ""
    """The member's `node_name` or host name. Empty if not yet known."""
    version: str = ""
    """The version that the member runs, or ran when last reachable. Empty if not yet known."""
    disk_fault: str = ""
    """`full` or `stalled` while the member reports that it can't write to disk; otherwise empty."""
    diverged: bool = False
    """Whether the member's data differed from the majority's in the latest state hash check."""
    dashboard_https: str | msgspec.UnsetType = msgspec.UNSET
    """The URL of the member's dashboard on its HTTPS listener. Absent if it isn't served there."""
    link_fault: str | msgspec.UnsetType = msgspec.UNSET
    """`no_path` if the member is running but this node can't connect to it, or `no_tcp` if the two have to
    replicate over QUIC despite `raft_tcp`. Otherwise absent."""
    currency: str = "current"
    """`current`, or why the member isn't: `behind`, `no_contact`, `disk_fault` or `removed`."""


class DnsStatus(msgspec.Struct, frozen=True):
    """The pkarr origins and the addresses of this node's DNS server."""

    origins: tuple[str, ...]
    port: int
    host: str
    addresses: tuple[str, ...] = ()
    """Every address that the server listens on, as `host:port`. `host` and `port` are those of the first."""


class Replacement(msgspec.Struct, frozen=True):
    """A voter that is unreachable or has a disk fault. The leader replaces it after `replace_after_secs`."""

    node_id: int
    by: int
    """The ID of the learner that will replace the voter, or 0 if no spare is available."""
    at_s: int
    """The Unix time at which the replacement is due."""
    # This struct is also stored in a replicated setting, whose format has no `message` field. `message` is
    # therefore left UNSET when the struct is stored, so that msgspec omits it.
    message: str | msgspec.UnsetType = msgspec.UNSET
    """A human-readable description of the planned replacement."""


class MemberReference(msgspec.Struct, frozen=True):
    """Something that still points to an address of a removed member."""

    kind: Literal["record", "check", "glue", "incomplete"]
    """`glue` is what a parent zone needs for a name server; the parent isn't asked. `incomplete` says that
    the search ended early."""
    name: str
    """The record's owner, the service, or the name server."""
    address: str
    text: str
    """The same in words, which may change between versions."""


class ClusterStatus(msgspec.Struct, frozen=True):
    """One node's view of the cluster."""

    node_id: int
    endpoint_id: str
    cluster_id: str
    """The cluster ID in hexadecimal, or empty if the node is not part of a cluster yet."""
    role: str
    """`leader`, `follower`, `candidate` or `pre_candidate`, or `removed` if it is no longer a member."""
    leader_id: int
    """The node ID of the leader, or 0 if none is known."""
    term: int
    commit_index: int
    applied_index: int
    last_contact_ms: int
    """Milliseconds since a leader could last update this node: 0 on the leader, -1 if none ever could."""
    version: str
    members: tuple[MemberStatus, ...]
    refusals: dict[str, int]
    """The number of peers that this node has rejected since startup, by reason."""
    dns: DnsStatus | None = None
    """None if DNS is disabled."""
    voters_reachable: int = 0
    """The number of voters that are reachable from this node, including itself."""
    failure_tolerance: int = 0
    """How many more voters can fail before writes stop. Voters that aren't current count as failed.

    A negative value means that the quorum is lost. For example, at -1, one voter must recover.
    """
    quorum_summary: str = ""
    """A human-readable description of the failure tolerance."""
    replacement: Replacement | None = None
    old_data_dir: str = ""
    """If this node was removed and has rejoined, the directory with its earlier data. Otherwise empty."""
    recent_refusals: tuple[str, ...] = ()
    """The reasons in `refusals` that have occurred within the last minute."""
    feature_level: int = 0
    """The cluster's feature level, or 0 if this node doesn't have the cluster's data."""
    references: tuple[MemberReference, ...] | msgspec.UnsetType = msgspec.UNSET
    """After `remove` and `change-membership`, what still points to addresses that no member has any more."""


class MemberCheck(msgspec.Struct, frozen=True):
    node_id: int
    state: str
    """`in_sync` if the hash is the most common one, or else `differs`, `no_hash_yet` or `down`."""
    hash: str | None
    """The hash in hexadecimal, or None if the member did not report in time."""
    reached: bool = True
    """Whether the responding node is connected to this member."""


class CheckReport(msgspec.Struct, frozen=True):
    """The hashes of the members' states at one log index."""

    index: int
    consistent: bool
    """Whether all members reported the same hash."""
    members: tuple[MemberCheck, ...]


class _MemberSpec(msgspec.Struct, forbid_unknown_fields=True):
    node_id: NodeId
    endpoint_id: str
    """The member's public key, in z-base-32 or hexadecimal."""
    addresses: list[str] = []
    """The `host:port` addresses of the member's QUIC endpoint."""


class _InitRequest(msgspec.Struct, forbid_unknown_fields=True):
    members: list[_MemberSpec] = []
    """The other initial members."""


class _AddLearnerRequest(_MemberSpec, forbid_unknown_fields=True):
    timeout_ms: TimeoutMs = limits.CONTROL_MS


class _NodeRequest(msgspec.Struct, forbid_unknown_fields=True):
    node_id: NodeId
    timeout_ms: TimeoutMs = limits.CONTROL_MS


class _RemoveRequest(_NodeRequest, forbid_unknown_fields=True):
    force: bool = False
    """Remove a healthy member although another has failed. Otherwise that fails with 409 `needs_force`."""


class _MembershipRequest(msgspec.Struct, forbid_unknown_fields=True):
    members: list[NodeId]
    timeout_ms: TimeoutMs = limits.CONTROL_MS
    force: bool = False
    """Remove a healthy voter although a member has failed. Otherwise that fails with 409 `needs_force`."""


class _TimeoutRequest(msgspec.Struct, forbid_unknown_fields=True):
    timeout_ms: TimeoutMs = limits.HASH_CHECK_TIMEOUT_MS


class _CheckRequest(_TimeoutRequest, forbid_unknown_fields=True):
    index: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    """The index from an earlier response, to keep waiting for members that had not reported."""


class _SnapshotResponse(msgspec.Struct):
    node_id: int
    applied_index: int
    first_index: int
    """The first index of the log."""


class DamageAccepted(msgspec.Struct, frozen=True):
    node_id: int
    changed: bool
    """False if the node knew of no damage."""


class Rotated(msgspec.Struct, frozen=True):
    """The members have accepted the node's new key, and the node is restarting with it."""

    node_id: int
    old_endpoint_id: str
    """The previous public key, in z-base-32."""
    new_endpoint_id: str


class _RotateRequest(msgspec.Struct, forbid_unknown_fields=True):
    timeout_ms: TimeoutMs = limits.CONTROL_MS


class ClockConfirmed(msgspec.Struct, frozen=True):
    node_id: int
    time_ms: int
    """The time on the node's system clock."""
    changed: bool
    """False if the clock needed no confirmation."""


class PeerAddress(msgspec.Struct, frozen=True):
    address: str
    """The address as `host:port`."""
    source: str
    """The most trusted of `sources`."""
    sources: tuple[str, ...]
    """How the address was learned: `connected`, `inbound`, `manual`, `membership`, `gossip` and so on."""
    age_ms: int
    """The time since a source last reported the address."""
    outcome: str = "untried"
    """The result of the latest dial or connection: `connected`, `no_answer`, `other_secret` and so on."""
    reason: str = ""
    """The outcome in words."""


class FailedHost(msgspec.Struct, frozen=True):
    """An address at which no node could be identified."""

    address: str
    source: str
    outcome: str
    reason: str


class PeerConnection(msgspec.Struct, frozen=True):
    protocol: str
    dialled: bool
    """Whether this node opened the connection, rather than the peer."""
    address: str
    """The peer's `host:port`, or the URL of the NAT relay."""
    rtt_ms: float
    age_ms: int
    tcp: bool = False
    """Whether this node sends its Raft messages over an accompanying TCP connection."""


class PeerStatus(msgspec.Struct, frozen=True):
    """The status of another node."""

    endpoint_id: str
    """The peer's public key, in z-base-32."""
    node_id: int
    """The peer's node ID, or 0 if it is unknown or not yet assigned."""
    member: bool
    path: str
    """`direct`, `relay` if all connections use a NAT relay, or `none` if there is no connection."""
    addresses: tuple[PeerAddress, ...]
    connections: tuple[PeerConnection, ...]
    announced_ms_ago: int
    """The time since the peer's last gossip announcement, or -1 if there has been none."""


class PeersStatus(msgspec.Struct, frozen=True):
    endpoint_id: str
    """This node's public key."""
    neighbours: int
    """The number of this node's direct gossip peers."""
    refused: dict[str, int]
    """Rejected announcements by reason."""
    peers: tuple[PeerStatus, ...]
    recent_refusals: tuple[str, ...] = ()
    """The reasons in `refused` that have occurred within the last minute."""
    failed_hosts: tuple[FailedHost, ...] = ()
    """The failing addresses that belong to no known peer, such as a mistyped bootstrap host."""


class TicketResponse(msgspec.Struct, frozen=True):
    ticket: str
    """Identifies the cluster and some of its nodes. Only a signed ticket must be kept secret."""
    expires_at_s: int | None = None
    """Unix time at which a signed ticket expires."""


class ProfileRequest(msgspec.Struct, forbid_unknown_fields=True):
    seconds: Annotated[float, msgspec.Meta(gt=0, le=limits.PROFILE_MAX_MS / 1000)] = (
        limits.PROFILE_DEFAULT_MS / 1000
    )
    node_id: NodeId | None = None
    """The member to profile. Defaults to the node that receives the request."""


class MemberCertificate(msgspec.Struct, frozen=True):
    node_id: int
    name: str
    pem: str
    """The certificate that the member last reported. Empty if it has no HTTPS."""


class MemberCertificates(msgspec.Struct, frozen=True):
    members: list[MemberCertificate]
