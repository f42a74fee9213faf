"""The wire encoding of Raft messages: valid ones round-trip, and local or malformed ones are rejected."""

from contextlib import suppress

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.base.limits import RAFT_FRAME_BYTES
from aspen.errors import RaftWireError
from aspen.raft.core import messages
from aspen.raft.core.messages import Entry, EntryKind, Message, MessageType, decode_message, encode_message

u64 = st.integers(0, 2**64 - 1)
node_ids = st.integers(1, messages.LOCAL_APPLY_THREAD - 1)
entries = st.builds(Entry, term=u64, index=u64, kind=st.sampled_from(EntryKind), data=st.binary(max_size=20))
conf_states = st.builds(messages.ConfState, st.tuples(node_ids), st.tuples(), auto_leave=st.booleans())
metadata = st.builds(messages.SnapshotMetadata, conf_state=conf_states, index=u64, term=u64)
snapshots = st.builds(messages.Snapshot, data=st.binary(max_size=20), metadata=metadata)
numbers = dict.fromkeys(("term", "log_term", "index", "commit", "vote", "reject_hint"), u64)
any_message = st.builds(
    Message,
    **numbers,
    type=st.sampled_from([kind for kind in MessageType if kind not in messages.LOCAL_TYPES]),
    to=node_ids,
    sender=node_ids,
    entries=st.lists(entries, max_size=4).map(tuple),
    snapshot=st.none() | snapshots,
    reject=st.booleans(),
    context=st.binary(max_size=20),
    responses=st.just(()),
).filter(lambda message: message.entries or message.type is not MessageType.PROP)
A_VOTE = Message(MessageType.VOTE, to=1, sender=2, term=3)


def neither_leaves_nor_enters(message: Message) -> None:
    with pytest.raises(RaftWireError):
        encode_message(message)
    with pytest.raises(RaftWireError):
        decode_message(msgspec.msgpack.encode(message))


def test_proposal_without_entries_is_rejected():
    """An empty proposal would halt the leader."""
    with pytest.raises(RaftWireError, match="no entries"):
        decode_message(msgspec.msgpack.encode(Message(MessageType.PROP, to=1, sender=2)))
    for fine in (A_VOTE, Message(MessageType.PROP, to=1, sender=2, entries=(Entry(),))):
        assert decode_message(encode_message(fine)) == fine


@given(any_message)
def test_every_message_round_trips(message):
    assert decode_message(encode_message(message)) == message


@pytest.mark.parametrize("kind", sorted(messages.LOCAL_TYPES))
def test_local_messages_are_neither_encoded_nor_decoded(kind):
    neither_leaves_nor_enters(Message(kind, to=1, sender=2))


@pytest.mark.parametrize(
    "changes",
    [
        {"to": 0},
        {"sender": 0},
        {"to": messages.LOCAL_APPEND_THREAD},
        {"sender": messages.LOCAL_APPLY_THREAD},
        {"responses": (A_VOTE,)},
    ],
)
def test_peer_cannot_impersonate_storage_threads(changes):
    neither_leaves_nor_enters(msgspec.structs.replace(A_VOTE, **changes))


NO_MESSAGES = map(msgspec.msgpack.encode, ([5, -1, 2], [5, 1, "2"], [99, 1, 2], {"type": 5}))
TOO_LONG = msgspec.msgpack.encode(A_VOTE) + b"\x00"


@pytest.mark.parametrize("junk", [b"", b"\xc1", b"\x90", TOO_LONG, *NO_MESSAGES])
def test_junk_is_refused(junk):
    with pytest.raises(RaftWireError):
        decode_message(junk)


def test_deep_nesting_is_refused():
    with pytest.raises(RaftWireError):
        decode_message(b"\x9e\x05" + b"\x01" * 4 + b"\x91" * 100_000)
    nested = b"\x9e\x05\x01\x02\x00\x00\x00\x90\x00\x00\xc0\xc2\x00\xc4\x00\x91"
    with pytest.raises(RaftWireError):
        decode_message(nested * 50_000)


def test_size_limit_applies_to_encoding_and_decoding():
    large = Message(MessageType.APP, to=1, sender=2, entries=(Entry(1, 1, data=bytes(RAFT_FRAME_BYTES)),))
    neither_leaves_nor_enters(large)


@settings(max_examples=300)
@given(any_message, st.data())
def test_corrupt_frame_decodes_or_raises_a_wire_error(message, data):
    frame = bytearray(encode_message(message))
    for _ in range(data.draw(st.integers(1, 4))):
        frame[data.draw(st.integers(0, len(frame) - 1))] = data.draw(st.integers(0, 255))
    with suppress(RaftWireError):
        assert decode_message(bytes(frame)).type not in messages.LOCAL_TYPES
