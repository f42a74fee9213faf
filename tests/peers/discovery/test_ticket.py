"""Encoding and validation of tickets and join requests."""

import base64
from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.base import limits
from aspen.base.limits import RAFT_NODE_ID, TICKET_LIFETIME_MAX_S
from aspen.errors import InputError, TicketError
from aspen.identity import Identity, verify
from aspen.peers.discovery.core import join
from aspen.peers.discovery.core.gossip import Peer
from aspen.peers.discovery.core.join import TICKET_SKEW_S, JoinRequest, SignedTicket, Ticket, parse_ticket

ISSUER = Identity.from_seed(b"i" * 32)
NOW_S = 1_700_000_000
PLAIN = Ticket(b"t" * 32, b"c" * 16, (Peer(ISSUER.endpoint_id, (("10.0.0.1", 7_300),)),))

keys = st.binary(min_size=32, max_size=32)
hosts = st.sampled_from(["10.0.0.1", "node.example", "2001:db8::1", "x" * 255])
addresses = st.lists(st.tuples(hosts, st.integers(1, 65_535)), max_size=3).map(tuple)
nodes = st.dictionaries(keys, addresses, min_size=1, max_size=limits.TICKET_NODES)


def signed(ticket: Ticket = PLAIN, **lifetime) -> SignedTicket:
    return ticket.sign(ISSUER.endpoint_id, ISSUER.sign, NOW_S, b"n" * 16, **lifetime)


def decode_body(body: str) -> bytearray:
    return bytearray(base64.b32decode(body.upper() + "=" * (-len(body) % 8)))


def encode_ticket(octets: bytes, kind: str = "aspen") -> str:
    return kind + base64.b32encode(octets).decode().lower().rstrip("=")


@given(keys, nodes)
def test_ticket_round_trips_despite_whitespace_and_case(key, nodes):
    ticket = Ticket(key, key[:15:-1], tuple(Peer(*node) for node in sorted(nodes.items())))
    text = ticket.encode()
    assert parse_ticket(text) == parse_ticket(f" {text[:20]}\n  {text[20:].upper()}\n") == ticket
    read = parse_ticket(signed(ticket).encode())
    assert read == signed(ticket)
    read.check(verify, NOW_S)


@pytest.mark.parametrize(("lifetime", "life_s"), [({}, limits.TICKET_LIFETIME_S), ({"life_s": 60}, 60)])
def test_signed_ticket_is_valid_only_within_its_lifetime(lifetime, life_s):
    for at_s, step, code in ((life_s + TICKET_SKEW_S, 1, "expired"), (-TICKET_SKEW_S, -1, "not_yet")):
        signed(**lifetime).check(verify, NOW_S + at_s)
        with pytest.raises(TicketError) as caught:
            signed(**lifetime).check(verify, NOW_S + at_s + step)
        assert caught.value.code == code


def test_ticket_lifetime_is_limited():
    signed(life_s=1).check(verify, NOW_S)
    for life_s in (0, TICKET_LIFETIME_MAX_S + 1):
        with pytest.raises(TicketError, match="lifetime must be"):
            signed(life_s=life_s)
    with pytest.raises(TicketError, match="lifetime exceeds"):
        replace(signed(), expires_at_s=NOW_S + TICKET_LIFETIME_MAX_S + 1).check(lambda *_: True, NOW_S)


@given(st.integers(0, 10_000), st.integers(0, 7))
def test_flipped_bit_invalidates_a_ticket(position, bit):
    octets = decode_body(signed().encode().removeprefix("aspensigned"))
    octets[position % len(octets)] ^= 1 << bit
    with pytest.raises(TicketError) as caught:
        parse_ticket(encode_ticket(octets, "aspensigned")).check(verify, NOW_S)
    assert caught.value.code in ("forged", "malformed")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "must start with"),
        ("consul-join-token", "must start with"),
        ("aspen", "truncated in the version"),
        ("aspen!!!", "not valid base32"),
        (encode_ticket(decode_body(PLAIN.encode()[5:])[:-2]), "truncated"),
        (PLAIN.encode() + "aaaaaaaa", "trailing bytes"),
        (PLAIN.encode()[:-1] + "z", "copied all of it"),
        (encode_ticket(b"\x07" + b"x" * 60), "version 7"),
        ("aspen" + "a" * limits.TICKET_CHARS, "at most"),
        ("aspensigned" + PLAIN.encode()[5:], "truncated in the validity period"),
    ],
)
def test_malformed_ticket_error_states_the_reason(text, reason):
    with pytest.raises(TicketError, match=reason) as caught:
        parse_ticket(text)
    assert caught.value.code == "malformed"


@given(st.text(max_size=200), st.binary(max_size=400))
def test_arbitrary_input_raises_only_expected_errors(text, octets):
    for candidate in (text, encode_ticket(octets)):
        with suppress(TicketError):
            parse_ticket(candidate)
    for read in (join.decode_request, join.decode_answer):
        with suppress(InputError):
            read(octets)


def test_out_of_range_requests_are_rejected():
    invalid = [
        JoinRequest("", -1, ()),
        JoinRequest("", RAFT_NODE_ID + 1, ()),
        JoinRequest("x" * 9_000, 0, ()),
    ]
    invalid += [JoinRequest("", 0, endpoints) for endpoints in ((("", 1),), (("h", 0),), (("h", 1),) * 17)]
    for request in invalid:
        with pytest.raises(InputError, match="invalid join request"):
            join.decode_request(join.encode(request))


def test_new_node_gets_the_next_free_id():
    taken = ([], [1, 2], [7], [RAFT_NODE_ID - 1], [RAFT_NODE_ID], [1, 2, RAFT_NODE_ID])
    assert list(map(join.free_node_id, taken)) == [1, 3, 8, RAFT_NODE_ID, 1, 3]
