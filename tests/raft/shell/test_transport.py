"""Routing and sender validation of Raft messages over an endpoint."""

from unittest.mock import AsyncMock, Mock, call

import pytest

from aspen.raft.core.messages import LOCAL_APPEND_THREAD, Entry, Message, MessageType, encode_message
from aspen.raft.shell.transport import RaftTransport

pytestmark = pytest.mark.both_loops


@pytest.fixture
def endpoint():
    """Return a mock that serves as both node 1's endpoint and its transport's callbacks."""
    return Mock(open_stream=AsyncMock(side_effect=lambda key: b"a stream to " + key))


@pytest.fixture
def transport(endpoint):
    callbacks = {name: getattr(endpoint, name) for name in ("on_message", "on_unreachable", "on_restarted")}
    return RaftTransport(endpoint, 1, {1: b"A", 2: b"B", 3: b"C"}.get, **callbacks)


def append(to, sender=1, index=0):
    return Message(MessageType.APP, to=to, sender=sender, term=1, index=index)


def test_messages_are_batched_per_member_and_drops_are_counted(transport, endpoint):
    endpoint.send.side_effect = lambda key, frames: key != b"C"
    messages = [append(2, index=1), append(3), append(9), append(LOCAL_APPEND_THREAD), append(2, index=3)]
    transport.send(messages)
    first, second, last = (encode_message(messages[at]) for at in (0, 1, 4))
    assert endpoint.send.mock_calls == [call(b"B", [first, last]), call(b"C", [second])]
    assert transport.dropped == {"unreachable": 1, "unknown_node": 1, "unencodable": 1}
    transport.peer_unreachable(b"B")
    transport.peer_unreachable(b"Z")
    assert endpoint.on_unreachable.mock_calls == [call(2)]


def test_sender_and_recipient_are_checked_except_for_forwarded_transfers(transport, endpoint):
    accepted = [append(1, sender=2), Message(MessageType.TRANSFER_LEADER, to=1, sender=3)]
    for frame in (*map(encode_message, (*accepted, append(1, sender=3), append(3, sender=2))), b"junk"):
        transport.frame_received(Mock(node_id=2), frame)
    assert endpoint.on_message.mock_calls == list(map(call, accepted))
    assert transport.dropped == {"wrong_sender": 1, "misaddressed": 1, "malformed": 1}


async def test_only_members_are_dialled(transport, endpoint):
    transport.connect_to([1, 2, 3, 9])
    assert endpoint.dial.mock_calls == [call(b"B"), call(b"C")]
    transport.peer_unreachable(b"C")
    assert endpoint.on_unreachable.mock_calls == [call(3)]
    assert await transport.open_stream(2) == b"a stream to B"
    with pytest.raises(ConnectionError, match="9 is not a member"):
        await transport.open_stream(9)


def test_a_member_with_a_new_incarnation_has_restarted(transport, endpoint):
    for node_id, incarnation in ((2, b"first"), (2, b"first"), (2, b"second"), (2, b"second"), (3, b"first")):
        transport.peer_connected(Mock(node_id=node_id, incarnation=incarnation))
    assert endpoint.on_restarted.mock_calls == [call(2)]


def test_heartbeats_may_overtake_but_appends_and_proposals_may_not(transport):
    def is_urgent(kind, **fields):
        return transport.is_urgent(encode_message(Message(kind, to=2, sender=1, **fields)))

    assert is_urgent(MessageType.HEARTBEAT)
    assert is_urgent(MessageType.HEARTBEAT_RESP)
    assert not is_urgent(MessageType.APP)
    assert not is_urgent(MessageType.PROP, entries=(Entry(),))


def test_only_forwarded_proposals_must_not_be_repeated(transport):
    for kind in (MessageType.PROP, MessageType.APP, MessageType.APP_RESP, MessageType.HEARTBEAT):
        entries = (Entry(),) if kind is MessageType.PROP else ()
        frame = encode_message(Message(kind, to=2, sender=1, entries=entries))
        assert transport.may_repeat(frame) == (kind is not MessageType.PROP)
