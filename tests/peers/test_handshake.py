"""Authentication by the cluster handshake, tested in memory, including during secret rotation."""

import dataclasses
import os
from contextlib import suppress
from itertools import pairwise, product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.errors import HandshakeError
from aspen.identity import ClusterSecret, ClusterSecrets, Identity
from aspen.peers.handshake import AuthenticatedPeer, Credentials, DiallerHandshake, Hello, ListenerHandshake

ALPN = "aspen-raft/1"
CLUSTER = b"C" * 16
ALICE, BOB, MALLORY = (Identity.from_seed(bytes([n]) * 32) for n in (1, 2, 3))
FORGED = dataclasses.replace(MALLORY, endpoint_id=ALICE.endpoint_id)
OLD, NEW, OTHER = map(ClusterSecret, ("the cookie of old", "the cookie to come", "some other cookie"))
NO_COOKIE = {"cookies": None}


def with_secrets(*cookies):
    return {"cookies": ClusterSecrets(*cookies)}


def credentials(node_id, identity, cookies=ClusterSecrets(OLD), version=1, admit=lambda peer: None):  # noqa: B008
    hello = Hello(version, CLUSTER, node_id, bytes([node_id]) * 8)
    return Credentials(identity, cookies, lambda: hello, admit)


def dialler(identity=ALICE, to=BOB, alpn=ALPN, **options):
    return DiallerHandshake(credentials(1, identity, **options), alpn, os.urandom(32), to.endpoint_id)


def listener(nonce=b"", kind=ListenerHandshake, **options):
    return kind(credentials(2, BOB, **options), ALPN, nonce or os.urandom(32))


def run_handshake(client, server, size=999):
    """Run the handshake, delivering each message in chunks of `size` bytes. Return all messages."""
    sides = [server, client]
    messages = [client.start()]
    while data := messages[-1]:
        messages.append(
            b"".join(sides[0].receive(data[offset : offset + size]) for offset in range(0, len(data), size))
        )
        sides.reverse()
    assert client.peer == AuthenticatedPeer(BOB.endpoint_id, 2, CLUSTER, b"\x02" * 8)
    assert server.peer == AuthenticatedPeer(ALICE.endpoint_id, 1, CLUSTER, b"\x01" * 8)
    return messages


def error_code(action, *arguments):
    with pytest.raises(HandshakeError) as caught:
        action(*arguments)
    return caught.value.code


@pytest.mark.parametrize("options", [{}, NO_COOKIE])
def test_handshake_survives_fragmentation_and_rejects_replays(options):
    for size in range(1, 10):
        server = listener(**options)
        first, challenge, proof, welcome, _ = run_handshake(dialler(**options), server, size)
    assert error_code(server.receive, b"\x00\x01\x01") == "malformed"  # Data after the handshake.
    server = listener(**options)
    client = dialler(**options)
    server.receive(first)
    client.start()
    client.receive(challenge)
    assert error_code(server.receive, proof) == error_code(client.receive, welcome) == "wrong_cookie"
    assert server.peer is client.peer is None


def test_authentication_completes_last_and_survives_rotation():
    own_secrets = with_secrets(OLD, NEW)
    client = dialler(**own_secrets)
    server = listener(**with_secrets(OLD, NEW))
    challenge = server.receive(client.start())
    own_secrets["cookies"].change(NEW, OLD)
    proof = client.receive(challenge)
    assert client.peer is server.peer is None
    welcome = server.receive(proof)
    assert (bool(server.peer), client.peer) == (True, None)
    assert client.receive(welcome) == b""
    assert client.peer is not None


@pytest.mark.parametrize(
    ("dialling", "listening", "code"),
    [
        (with_secrets(OTHER), {}, "wrong_cookie"),
        (with_secrets(OTHER), with_secrets(NEW, OLD), "wrong_cookie"),
        # A secret that is only accepted is never used to dial.
        (with_secrets(NEW, OLD), with_secrets(OLD), "wrong_cookie"),
        (NO_COOKIE, {}, "wrong_cookie"),
        ({}, NO_COOKIE, "wrong_cookie"),
        ({"to": MALLORY}, {}, "wrong_cookie"),  # The dialled peer can't forward the proof to a third party.
        ({"alpn": "aspen-client/1"}, {}, "wrong_cookie"),
        ({"identity": FORGED}, {}, "wrong_key"),
        ({"identity": FORGED} | NO_COOKIE, NO_COOKIE, "wrong_key"),
        ({"identity": BOB}, {}, "wrong_key"),  # The listener's own key.
        ({"version": 2}, {}, "version"),
    ],
)
def test_unauthenticated_peer_is_rejected_before_admission(dialling, listening, code):
    admit_calls = []
    server = listener(admit=admit_calls.append, **listening)
    assert error_code(run_handshake, dialler(**dialling), server) == code
    assert (server.peer, admit_calls) == (None, [])


@pytest.mark.parametrize("reason", ["node_id_claimed", "foreign_cluster", "just because"])
def test_either_side_may_reject_an_authenticated_peer(reason):
    code = "not_admitted" if reason == "just because" else reason
    admit_calls = []
    declining = {"admit": lambda peer: admit_calls.append(peer.endpoint_id) or reason}
    assert error_code(run_handshake, dialler(), listener(**declining)) == code
    assert error_code(run_handshake, dialler(**declining), listener()) == code
    assert admit_calls == [ALICE.endpoint_id, BOB.endpoint_id]


class PermissiveListener(ListenerHandshake):
    """A listener that skips the MAC and version checks."""

    def _check_mac(self, known, role, proven, mac_untrusted):
        return next(iter(known))

    def _check_version(self, message, kind):
        return message[3:]


def test_dialler_verifies_the_listener_and_rejects_a_reflected_proof():
    for options, code in ((with_secrets(OTHER), "wrong_cookie"), ({"version": 2}, "version")):
        client = dialler()
        assert error_code(run_handshake, client, listener(kind=PermissiveListener, **options)) == code
        assert client.peer is None
    client = dialler()
    proof = client.receive(listener().receive(client.start()))
    assert error_code(client.receive, b"\x00\x21\x04" + proof[-32:]) == "wrong_cookie"


def test_challenge_does_not_depend_on_the_secret():
    first = dialler().start()
    assert listener(b"N" * 32).receive(first) == listener(b"N" * 32, **with_secrets(OTHER)).receive(first)


def test_adjacent_rotation_steps_interoperate_and_retired_secrets_fail():
    for steps in pairwise(((OLD,), (OLD, NEW), (NEW, OLD), (NEW,))):
        for one, other in product(steps, steps):
            run_handshake(dialler(**with_secrets(*one)), listener(**with_secrets(*other)))
    own_secrets = with_secrets(NEW, OLD)
    server = listener(**own_secrets)
    own_secrets["cookies"].change(NEW)
    with pytest.raises(HandshakeError, match="secret"):
        run_handshake(dialler(), server)
    run_handshake(dialler(**with_secrets(NEW)), listener(**own_secrets))


@settings(max_examples=200)
@given(st.binary(max_size=300))
def test_random_bytes_never_authenticate(data):
    for side in (listener(), dialler()):
        with suppress(HandshakeError):
            side.receive(data)
        assert side.peer is None


@settings(max_examples=200)
@given(st.integers(0, 2), st.data())
def test_flipped_bit_never_authenticates(message, data):
    client = dialler()
    server = listener()
    sent = bytearray(client.start())
    with suppress(HandshakeError):
        for number, side in enumerate((server, client, server)):
            if number == message:
                # Skip the length prefix, which is only framing.
                bit = data.draw(st.integers(16, len(sent) * 8 - 1))
                sent[bit // 8] ^= 1 << bit % 8
            sent = bytearray(side.receive(bytes(sent)))
    assert server.peer is client.peer is None
