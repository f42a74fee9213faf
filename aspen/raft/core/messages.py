"""Raft's data types: entries, messages, hard state, snapshots, membership changes.

The values are immutable, so the core, the network and the storage can share them. Enum values match
etcd-raft. `sender` and `to` are node IDs, and 0 means no node. The two highest IDs are reserved for the local
storage, which appends and applies entries (see "Asynchronous storage writes" in `rawnode`).

On the wire, each message is one MessagePack array. Message types, IDs and fields that are meant for local use
are rejected there, so that a peer can't impersonate this node's storage.

Raft paper: figure 2. Configuration changes: §6 and thesis §4.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Final

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.base.limits import RAFT_FRAME_BYTES
from aspen.errors import RaftWireError

LOCAL_APPEND_THREAD: Final = 2**64 - 1
LOCAL_APPLY_THREAD: Final = 2**64 - 2

NO_NODE: Final = 0

U64 = Annotated[int, msgspec.Meta(ge=0)]


class EntryKind(IntEnum):
    NORMAL = 0
    CONF_CHANGE = 1
    CONF_CHANGE_V2 = 2


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One log entry. `data` is empty in the first entry of a leader's term."""

    term: U64 = 0
    index: U64 = 0
    kind: EntryKind = EntryKind.NORMAL
    data: bytes = b""


class MessageType(IntEnum):
    """The message types of etcd-raft, with the same values. `LOCAL_TYPES` are never sent to other nodes."""

    HUP = 0  # Start an election.
    BEAT = 1  # Send heartbeats.
    PROP = 2  # A proposal.
    APP = 3  # AppendEntries.
    APP_RESP = 4
    VOTE = 5
    VOTE_RESP = 6
    SNAP = 7  # InstallSnapshot.
    HEARTBEAT = 8
    HEARTBEAT_RESP = 9
    UNREACHABLE = 10
    SNAP_STATUS = 11  # A snapshot was delivered or lost.
    CHECK_QUORUM = 12
    TRANSFER_LEADER = 13
    TIMEOUT_NOW = 14  # Makes the target of a leadership transfer start an election.
    READ_INDEX = 15
    READ_INDEX_RESP = 16
    PRE_VOTE = 17
    PRE_VOTE_RESP = 18
    STORAGE_APPEND = 19
    STORAGE_APPEND_RESP = 20
    STORAGE_APPLY = 21
    STORAGE_APPLY_RESP = 22
    FORGET_LEADER = 23
    PROP_REJECTED = 64  # Aspen's own type, which the driver handles. See `forwarding`.


LOCAL_TYPES: Final = frozenset(
    {
        MessageType.HUP,
        MessageType.BEAT,
        MessageType.UNREACHABLE,
        MessageType.SNAP_STATUS,
        MessageType.CHECK_QUORUM,
        MessageType.STORAGE_APPEND,
        MessageType.STORAGE_APPEND_RESP,
        MessageType.STORAGE_APPLY,
        MessageType.STORAGE_APPLY_RESP,
        MessageType.FORGET_LEADER,
    }
)
"""The message types that a node sends only to itself. They are rejected if they come from a peer."""

RESPONSE_TYPES: Final = frozenset(
    {
        MessageType.APP_RESP,
        MessageType.VOTE_RESP,
        MessageType.HEARTBEAT_RESP,
        MessageType.UNREACHABLE,
        MessageType.READ_INDEX_RESP,
        MessageType.PRE_VOTE_RESP,
        MessageType.STORAGE_APPEND_RESP,
        MessageType.STORAGE_APPLY_RESP,
    }
)
"""The message types that are processed only if the sender is a member or the local storage."""


class HardState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state that must be on disk before any message that depends on it is sent (figure 2, §5.1)."""

    term: U64 = 0
    vote: U64 = 0
    commit: U64 = 0


class ConfState(msgspec.Struct, frozen=True, array_like=True):
    """A stored configuration. It is joint while `voters_outgoing` isn't empty (§6)."""

    voters: tuple[U64, ...] = ()
    learners: tuple[U64, ...] = ()
    voters_outgoing: tuple[U64, ...] = ()
    learners_next: tuple[U64, ...] = ()
    auto_leave: bool = False


class SnapshotMetadata(msgspec.Struct, frozen=True, array_like=True):
    """The index and term of a snapshot's last entry, and the members at that index."""

    conf_state: ConfState = ConfState()
    index: U64 = 0
    term: U64 = 0


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """The state machine at one index. `data` is the state or a reference to it, and is opaque to the core."""

    data: bytes = b""
    metadata: SnapshotMetadata = SnapshotMetadata()


class Message(msgspec.Struct, frozen=True, array_like=True):
    """A Raft message of any type. Which fields are used depends on `type`.

    `term` is 0 in local and forwarded messages. `index` and `log_term` identify a log entry: the entry that
    precedes `entries` in an append, the candidate's last entry in a vote request, and the acknowledged or
    rejected entry in a response. In a proposal, `log_term` is the term to which it is bound, or 0.
    """

    type: MessageType
    to: U64 = 0
    sender: U64 = 0
    term: U64 = 0
    log_term: U64 = 0
    index: U64 = 0
    entries: tuple[Entry, ...] = ()
    commit: U64 = 0
    vote: U64 = 0
    snapshot: Snapshot | None = None
    reject: bool = False
    reject_hint: U64 = 0
    context: bytes = b""
    responses: tuple[Message, ...] = ()


class ConfChangeType(IntEnum):
    ADD_NODE = 0
    REMOVE_NODE = 1
    UPDATE_NODE = 2
    ADD_LEARNER_NODE = 3


class ConfChangeTransition(IntEnum):
    """How to move to the new configuration. AUTO uses a joint configuration only when necessary."""

    AUTO = 0
    JOINT_IMPLICIT = 1  # The leader leaves the joint configuration automatically.
    JOINT_EXPLICIT = 2  # Leaving it takes a separate proposal.


class ConfChangeSingle(msgspec.Struct, frozen=True, array_like=True, gc=False):
    type: ConfChangeType
    node_id: U64


class ConfChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A single-server membership change (thesis §4.1)."""

    type: ConfChangeType
    node_id: U64
    context: bytes = b""

    def as_v2(self) -> ConfChangeV2:
        return ConfChangeV2((ConfChangeSingle(self.type, self.node_id),), context=self.context)


class ConfChangeV2(msgspec.Struct, frozen=True, array_like=True):
    """Any number of membership changes, applied atomically.

    An instance without changes means "leave the joint configuration".
    """

    changes: tuple[ConfChangeSingle, ...] = ()
    transition: ConfChangeTransition = ConfChangeTransition.AUTO
    context: bytes = b""

    def as_v2(self) -> ConfChangeV2:
        return self

    @property
    def leaves_joint(self) -> bool:
        return not self.changes and self.transition is ConfChangeTransition.AUTO

    @property
    def enters_joint(self) -> bool:
        """True if the change requests a joint configuration, or needs one because it has several parts."""
        return self.transition is not ConfChangeTransition.AUTO or len(self.changes) > 1

    @property
    def auto_leave(self) -> bool:
        return self.transition is not ConfChangeTransition.JOINT_EXPLICIT


_LEAVE_JOINT: Final = ConfChangeV2()
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_v1: Final = msgspec.msgpack.Decoder(ConfChange).decode
_decode_v2: Final = msgspec.msgpack.Decoder(ConfChangeV2).decode


def conf_change_kind(change: ConfChange | ConfChangeV2) -> EntryKind:
    return EntryKind.CONF_CHANGE if isinstance(change, ConfChange) else EntryKind.CONF_CHANGE_V2


def encode_conf_change(change: ConfChange | ConfChangeV2) -> bytes:
    """Encode a change as entry data.

    Leaving a joint configuration is encoded as empty data, so that no size limit can reject it.
    """
    return b"" if change == _LEAVE_JOINT else _encode(change)


def decode_conf_change(entry: Entry) -> ConfChangeV2:
    """Decode the change in an entry. Raises `RaftWireError` if the entry doesn't contain one."""
    if entry.kind is EntryKind.NORMAL:
        raise RaftWireError("a normal entry holds no configuration change")
    try:
        if entry.kind is EntryKind.CONF_CHANGE:
            return _decode_v1(entry.data).as_v2()
        return _decode_v2(entry.data) if entry.data else _LEAVE_JOINT
    except DECODE_ERRORS as error:
        raise RaftWireError(f"not a configuration change: {error}") from None


# --- wire format ------------------------------------------------------------------------------

_decode: Final = msgspec.msgpack.Decoder(Message, strict=True).decode


def encode_message(message: Message) -> bytes:
    """Encode a message for the wire. Raises `RaftWireError` if the message is local or too large."""
    _check(message)
    frame = _encode(message)
    if len(frame) > RAFT_FRAME_BYTES:
        raise RaftWireError(f"a message of {len(frame)} bytes exceeds the limit of {RAFT_FRAME_BYTES}")
    return frame


def decode_message(frame_untrusted: bytes) -> Message:
    """Decode and validate a message from a peer. Raises `RaftWireError`."""
    if len(frame_untrusted) > RAFT_FRAME_BYTES:
        size = len(frame_untrusted)
        raise RaftWireError(f"a frame of {size} bytes exceeds the limit of {RAFT_FRAME_BYTES}")
    try:
        message = _decode(frame_untrusted)
    except DECODE_ERRORS as error:
        raise RaftWireError(f"not a Raft message: {error}") from None
    _check(message)
    return message


def _check(message: Message) -> None:
    if message.type in LOCAL_TYPES:
        raise RaftWireError(f"{message.type.name} is a local message")
    if not _is_node(message.to) or not _is_node(message.sender):
        raise RaftWireError("the sender or the receiver of the message is not a node")
    if message.responses:
        raise RaftWireError("only local messages have responses")
    if message.type is MessageType.PROP and not message.entries:
        raise RaftWireError("a proposal has no entries")


def _is_node(node_id: int) -> bool:
    """Return True if `node_id` is neither `NO_NODE` nor one of the IDs reserved for the local storage."""
    return NO_NODE < node_id < LOCAL_APPLY_THREAD
