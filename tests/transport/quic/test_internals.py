"""The aioquic internals that Aspen relies on still exist and behave as expected.

If a test here fails after an aioquic upgrade, only `aspen/transport/quic/internals.py` needs to change.
"""

from unittest.mock import Mock

import pytest
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import HandshakeCompleted, StopSendingReceived, StreamDataReceived, StreamReset
from aioquic.tls import Epoch
from cryptography.hazmat.primitives.asymmetric import ec

from aspen.base import limits
from aspen.identity import Identity
from aspen.transport.quic import internals as quic_internals
from aspen.transport.quic.internals import (
    NET_ACK_EVERY,
    NET_RECEIVE_WINDOW_BYTES,
    NET_STREAM_WINDOW_BYTES,
    ExtendedQuicConnection,
    ReceiveWindow,
    ResetTokens,
    configuration,
)

ADDRESS = ("127.0.0.1", 7300)


class Pair:
    """A dialler and a listener in memory."""

    def __init__(self):
        self.identity = Identity.generate()
        self.now = 100.0
        certificate, key = quic_internals.make_certificate(self.identity)
        listening = configuration(["x/1"], 5, certificate=certificate, private_key=key)
        self.dialler = ExtendedQuicConnection(configuration(["x/1"], 5), ResetTokens(Identity.generate()))
        ids = self.dialler.original_destination_connection_id, None
        self.listener = ExtendedQuicConnection(listening, ResetTokens(self.identity), ids)
        self.dialler.connect(ADDRESS, self.now)

    def deliver(self, side, other):
        datagrams = side.datagrams_to_send(self.now)
        for datagram, _ in datagrams:
            other.receive_datagram(datagram, ADDRESS, self.now)
        return len(datagrams)

    def settle(self, times=1, after_s=0.0):
        for _ in range(times):
            self.now += after_s
            while self.deliver(self.dialler, self.listener) + self.deliver(self.listener, self.dialler):
                self.now += 0.0001

    def events(self, side):
        return list(iter(side.next_event, None))

    def received_bytes(self):
        return sum(len(e.data) for e in self.events(self.listener) if isinstance(e, StreamDataReceived))


@pytest.fixture
def pair():
    pair = Pair()
    pair.settle()
    return pair


def test_the_attributes_exist():
    used = """_ack_delay _close_pending _handshake_done_pending _host_cids _local_max_data
        _local_max_stream_data_uni _local_max_streams_bidi _local_max_streams_uni _network_paths _peer_cid
        _on_max_stream_data_delivery _queue_stream _probe_pending _replenish_connection_ids _spaces _state
        _retire_connection_ids _streams _write_stream_limits _local_max_data_consumed"""
    plain = QuicConnection(configuration=QuicConfiguration())
    assert [name for name in used.split() if not hasattr(plain, name)] == []


def test_certificate_is_deterministic_and_carries_the_identity_key():
    identity = Identity.generate()
    certificate, private_key = quic_internals.make_certificate(identity)
    assert quic_internals.certified_key(certificate) == identity.endpoint_id
    assert private_key.private_bytes_raw() == identity.seed
    certificate.verify_directly_issued_by(certificate)
    assert quic_internals.make_certificate(identity)[0] == certificate
    assert (
        quic_internals.certified_key(Mock(public_key=ec.generate_private_key(ec.SECP256R1()).public_key))
        is None
    )


def test_valid_packet_starts_a_connection_and_certifies_the_listener():
    pair = Pair()
    assert not pair.listener.has_received_packet
    pair.listener.receive_datagram(b"\xc0" + bytes(1199), ADDRESS, pair.now)
    assert not pair.listener.has_received_packet
    pair.deliver(pair.dialler, pair.listener)
    assert pair.listener.has_received_packet
    pair.settle()
    assert pair.dialler.certified_key == pair.identity.endpoint_id
    (completed,) = (item for item in pair.events(pair.dialler) if isinstance(item, HandshakeCompleted))
    assert completed.alpn_protocol == "x/1"


def test_close_is_visible_immediately_on_both_sides(pair):
    assert pair.dialler.closing_event is None
    pair.dialler.close(error_code=7, reason_phrase="enough")
    assert pair.dialler.is_closing_locally
    pair.deliver(pair.dialler, pair.listener)
    closing = pair.listener.closing_event
    assert (closing.error_code, closing.reason_phrase) == (7, "enough")
    assert not pair.listener.is_closing_locally


def test_unacknowledged_bytes_are_those_the_peer_has_not_confirmed(pair):
    assert pair.dialler.unacknowledged_bytes(2) == 0
    pair.dialler.send_stream_data(2, bytes(5000))
    assert pair.dialler.unacknowledged_bytes(2) == 5000
    pair.settle(2, after_s=1)
    assert pair.dialler.unacknowledged_bytes(2) == 0


def test_receive_only_side_keeps_a_bounded_ack_history(pair):
    remembered = []
    for _ in range(1_000):
        pair.now += 1  # Have each packet acknowledged separately.
        pair.dialler.send_stream_data(2, b"x")
        pair.settle()
        remembered.append(len(pair.listener._spaces[Epoch.ONE_RTT].sent_packets))
    assert 1 < max(remembered) <= 128
    assert remembered.count(max(remembered)) > 1  # The history is trimmed repeatedly.


def test_the_receive_window_slides_and_does_not_grow():
    window = ReceiveWindow(1000)
    for _ in range(40):
        used = window.value
        window.value *= 2  # aioquic does this whenever half the window is used.
        assert window.value <= used  # Nothing was handled, so the window must not advance.
        window.advance(used)
        window.value *= 2
        assert window.value == used + 1000


def test_untrusted_peer_gets_a_small_window_and_only_diallers_open_streams(pair):
    assert pair.dialler._remote_max_streams_bidi == 1 + 2 * limits.NET_STREAMS
    assert pair.listener._remote_max_streams_bidi == 0
    pair.dialler.send_stream_data(2, bytes(2 * limits.NET_UNAUTHENTICATED_BYTES))
    pair.settle(1_000, after_s=0.01)
    assert pair.received_bytes() == limits.NET_UNAUTHENTICATED_BYTES
    pair.listener.mark_authenticated()
    pair.settle(1_000, after_s=0.01)
    assert pair.dialler._remote_max_data == NET_RECEIVE_WINDOW_BYTES
    assert pair.received_bytes() == limits.NET_UNAUTHENTICATED_BYTES


def test_stream_window_blocks_the_sender_until_data_is_read(pair):
    pair.listener.mark_authenticated()
    pair.dialler.send_stream_data(0, bytes(3 * NET_STREAM_WINDOW_BYTES))
    received = 0
    for read in (0, 1, NET_STREAM_WINDOW_BYTES, 2 * NET_STREAM_WINDOW_BYTES):
        # The window advances in quarters, to avoid sending a frame for every read.
        assert pair.listener.advance_stream_window(0, read) == (read > 1)
        for _ in range(3000):
            pair.now += 0.01
            if not pair.deliver(pair.dialler, pair.listener) + pair.deliver(pair.listener, pair.dialler):
                break
        received += pair.received_bytes()
        assert received == NET_STREAM_WINDOW_BYTES + (read if read > 1 else 0)


def test_discarded_data_of_stopped_streams_returns_to_the_window(pair):
    size = limits.NET_UNAUTHENTICATED_BYTES // 4
    for stream_id in range(0, 4 * 12, 4):
        pair.dialler.send_stream_data(stream_id, bytes(size))
        pair.settle(20, after_s=0.01)
        pair.listener.stop_receiving(stream_id)  # This discards the events with the data.
        assert pair.received_bytes() == 0
        pair.settle(20, after_s=0.01)
    assert pair.dialler._remote_max_data_used > 2 * limits.NET_UNAUTHENTICATED_BYTES


def test_finished_streams_release_their_slots(pair):
    for stream_id in range(0, 4 * 20 * limits.NET_STREAMS, 4):
        pair.dialler.send_stream_data(stream_id, b"x", end_stream=True)
        pair.settle()
        assert not pair.dialler.is_stream_finished(stream_id)
        pair.listener.stop_receiving(stream_id)  # The stream has already ended, so this is a no-op.
        pair.listener.send_stream_data(stream_id, b"y", end_stream=True)
        pair.settle(2, after_s=1)
        assert pair.dialler.is_stream_finished(stream_id)
        assert pair.listener.is_stream_finished(stream_id)
    assert all(len(side._streams) <= 1 for side in (pair.dialler, pair.listener))


def test_reset_stream_is_not_quiet_until_acknowledged(pair):
    pair.dialler.send_stream_data(4, bytes(5000))
    pair.settle(2, after_s=1)
    assert pair.received_bytes() == 5000
    for cut in (lambda: pair.dialler.reset_stream(4, 1), lambda: pair.dialler.stop_receiving(4)):
        assert pair.dialler.can_skip_flush(pair.now)
        cut()
        assert not pair.dialler.can_skip_flush(pair.now)
        pair.settle(2, after_s=1)
    kinds = {type(e) for e in pair.events(pair.listener)}
    assert {StreamReset, StopSendingReceived} <= kinds


def test_acknowledgements_are_batched(pair):
    pair.listener.mark_authenticated()
    for number in range(NET_ACK_EVERY):
        pair.dialler.send_stream_data(2, b"x")
        pair.now += 0.0001
        assert pair.deliver(pair.dialler, pair.listener) == 1
        pair.listener.pace_acknowledgements(pair.now)
        space = pair.listener._spaces[Epoch.ONE_RTT]
        assert (space.ack_at == pair.now) == (number == NET_ACK_EVERY - 1)
    assert pair.deliver(pair.listener, pair.dialler) == 1
    assert pair.dialler.unacknowledged_bytes(2) == 0


def test_reset_tokens_are_reproducible(pair):
    token = ResetTokens(pair.identity).token(pair.listener.host_cid)
    assert pair.dialler.peer_reset_token == token
    issued = pair.dialler._peer_cid_available
    assert issued
    assert all(item.stateless_reset_token == ResetTokens(pair.identity).token(item.cid) for item in issued)
    assert ResetTokens(Identity.generate()).token(pair.listener.host_cid) != token


def test_an_open_connection_is_quiet_until_it_has_something_to_send(pair):
    pair.listener.mark_authenticated()
    assert not pair.listener.can_skip_flush(pair.now)  # The larger window has yet to be announced.
    pair.settle(3, after_s=1)
    assert pair.dialler.can_skip_flush(pair.now)
    assert pair.dialler.datagrams_to_send(pair.now) == []
    pair.dialler.send_stream_data(2, b"x")
    assert not pair.dialler.can_skip_flush(pair.now)
    pair.deliver(pair.dialler, pair.listener)
    assert pair.dialler.can_skip_flush(pair.now)
    assert pair.listener.can_skip_flush(pair.now)  # The acknowledgement may be delayed.
    pair.now += 1
    assert not pair.listener.can_skip_flush(pair.now)
    pair.dialler.send_stream_data(0, b"x")
    pair.settle(3, after_s=1)
    assert pair.listener.can_skip_flush(pair.now)
    assert pair.listener.advance_stream_window(0, NET_STREAM_WINDOW_BYTES)
    assert not pair.listener.can_skip_flush(pair.now)  # The stream's window has advanced.
