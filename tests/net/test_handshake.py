"""The handshake as an in-memory pair: who is let in, and that nothing else is; also while cookies change."""

import dataclasses
import os
from contextlib import suppress
from itertools import pairwise, product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.errors import HandshakeError
from aspen.identity import ClusterSecret, ClusterSecrets, Identity
from aspen.net.handshake import AuthenticatedPeer, Credentials, DiallerHandshake, Hello, ListenerHandshake

ALPN, CLUSTER = "aspen-raft/1", b"C" * 16
ALICE, BOB, MALLORY = (Identity.from_seed(bytes([n]) * 32) for n in (1, 2, 3))
FORGED = dataclasses.replace(MALLORY, endpoint_id=ALICE.endpoint_id)
OLD, NEW, OTHER = map(ClusterSecret, ("the cookie of old", "the cookie to come", "some other cookie"))
NO_COOKIE = {"cookies": None}


def knowing(*cookies):
    return {"cookies": ClusterSecrets(*cookies)}


def credentials(node_id, identity, cookies=ClusterSecrets(OLD), version=1, admit=lambda peer: None):  # noqa: B008
    hello = Hello(version, CLUSTER, node_id, bytes([node_id]) * 8)
    return Credentials(identity, cookies, lambda: hello, admit)


def dialler(identity=ALICE, to=BOB, alpn=ALPN, **given):
    return DiallerHandshake(credentials(1, identity, **given), alpn, os.urandom(32), to.endpoint_id)


def listener(nonce=b"", kind=ListenerHandshake, **given):
    return kind(credentials(2, BOB, **given), ALPN, nonce or os.urandom(32))


def meet(d, h, size=999):
    """Carry bytes between the two in pieces, until neither has more to say. Returns all messages."""
    sides, said = [h, d], [d.start()]
    while data := said[-1]:
        said.append(b"".join(sides[0].receive(data[at : at + size]) for at in range(0, len(data), size)))
        sides.reverse()
    assert d.peer == AuthenticatedPeer(BOB.endpoint_id, 2, CLUSTER, b"\x02" * 8)
    assert h.peer == AuthenticatedPeer(ALICE.endpoint_id, 1, CLUSTER, b"\x01" * 8)
    return said


def refusal(action, *arguments):
    with pytest.raises(HandshakeError) as caught:
        action(*arguments)
    return caught.value.code


@pytest.mark.parametrize("given", [{}, NO_COOKIE])
def test_both_learn_who_the_other_is_however_messages_are_cut_and_a_capture_proves_nothing(given):
    for size in range(1, 10):
        h = listener(**given)
        first, challenge, proof, welcome, _ = meet(dialler(**given), h, size)
    assert refusal(h.receive, b"\x00\x01\x01") == "malformed"  # words after the handshake
    h, d = listener(**given), dialler(**given)
    h.receive(first)
    d.start()
    d.receive(challenge)
    assert refusal(h.receive, proof) == refusal(d.receive, welcome) == "wrong_cookie"
    assert h.peer is d.peer is None


def test_nobody_is_proven_before_the_last_message_and_a_cookie_changed_meanwhile_does_no_harm():
    mine = knowing(OLD, NEW)
    d, h = dialler(**mine), listener(**knowing(OLD, NEW))
    challenge = h.receive(d.start())
    mine["cookies"].change(NEW, OLD)
    proof = d.receive(challenge)
    assert d.peer is h.peer is None
    welcome = h.receive(proof)
    assert (bool(h.peer), d.peer) == (True, None)
    assert d.receive(welcome) == b""
    assert d.peer is not None


@pytest.mark.parametrize(
    ("dialling", "listening", "code"),
    [
        (knowing(OTHER), {}, "wrong_cookie"),
        (knowing(OTHER), knowing(NEW, OLD), "wrong_cookie"),
        (knowing(NEW, OLD), knowing(OLD), "wrong_cookie"),  # an accepted cookie is never used to dial
        (NO_COOKIE, {}, "wrong_cookie"),
        ({}, NO_COOKIE, "wrong_cookie"),
        ({"to": MALLORY}, {}, "wrong_cookie"),  # who is dialled can't pass the proof on to a third
        ({"alpn": "aspen-client/1"}, {}, "wrong_cookie"),
        ({"identity": FORGED}, {}, "wrong_key"),
        ({"identity": FORGED} | NO_COOKIE, NO_COOKIE, "wrong_key"),
        ({"identity": BOB}, {}, "wrong_key"),  # this node's own
        ({"version": 2}, {}, "version"),
    ],
)
def test_who_is_not_proven_is_refused_and_nobody_is_asked_to_admit_it(dialling, listening, code):
    asked = []
    h = listener(admit=asked.append, **listening)
    assert refusal(meet, dialler(**dialling), h) == code
    assert (h.peer, asked) == (None, [])


@pytest.mark.parametrize("reason", ["node_id_claimed", "foreign_cluster", "just because"])
def test_either_side_may_decline_a_proven_peer(reason):
    code, asked = "not_admitted" if reason == "just because" else reason, []
    declining = {"admit": lambda peer: asked.append(peer.endpoint_id) or reason}
    assert refusal(meet, dialler(), listener(**declining)) == code
    assert refusal(meet, dialler(**declining), listener()) == code
    assert asked == [ALICE.endpoint_id, BOB.endpoint_id]


class Gullible(ListenerHandshake):
    """Waves everyone through."""

    def _check_mac(self, known, role, proven, mac_untrusted):
        return next(iter(known))

    def _check_version(self, message, kind):
        return message[3:]


def test_a_dialler_checks_the_listener_too_and_its_own_proof_is_no_welcome():
    for given_, code in ((knowing(OTHER), "wrong_cookie"), ({"version": 2}, "version")):
        d = dialler()
        assert refusal(meet, d, listener(kind=Gullible, **given_)) == code
        assert d.peer is None
    d = dialler()
    proof = d.receive(listener().receive(d.start()))
    assert refusal(d.receive, b"\x00\x21\x04" + proof[-32:]) == "wrong_cookie"


def test_a_stranger_hears_nothing_that_depends_on_the_cookie():
    first = dialler().start()
    assert listener(b"N" * 32).receive(first) == listener(b"N" * 32, **knowing(OTHER)).receive(first)


def test_nodes_one_step_of_a_change_apart_admit_each_other_and_a_retired_cookie_is_refused():
    for steps in pairwise(((OLD,), (OLD, NEW), (NEW, OLD), (NEW,))):
        for one, other in product(steps, steps):
            meet(dialler(**knowing(*one)), listener(**knowing(*other)))
    mine = knowing(NEW, OLD)
    h = listener(**mine)
    mine["cookies"].change(NEW)
    with pytest.raises(HandshakeError, match="secret"):
        meet(dialler(), h)
    meet(dialler(**knowing(NEW)), listener(**mine))


@settings(max_examples=200)
@given(st.binary(max_size=300))
def test_random_bytes_prove_nobody(data):
    for side in (listener(), dialler()):
        with suppress(HandshakeError):
            side.receive(data)
        assert side.peer is None


@settings(max_examples=200)
@given(st.integers(0, 2), st.data())
def test_a_changed_bit_anywhere_proves_nobody(message, data):
    d, h = dialler(), listener()
    sent = bytearray(d.start())
    with suppress(HandshakeError):
        for number, side in enumerate((h, d, h)):
            if number == message:
                bit = data.draw(st.integers(16, len(sent) * 8 - 1))  # the length is only framing
                sent[bit // 8] ^= 1 << bit % 8
            sent = bytearray(side.receive(bytes(sent)))
    assert h.peer is d.peer is None
