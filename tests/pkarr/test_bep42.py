"""Ids that fit addresses (BEP 42), and whom a lookup trusts."""

import pytest

from aspen.limits import DHT_CLOSEST
from aspen.pkarr.core.dht_lookup import Lookup
from aspen.pkarr.core.krpc import DhtContact, is_valid, make_id

TARGET = bytes(20)


@pytest.mark.parametrize(
    ("host", "node_id"),
    [  # the proposal's own
        ("124.31.75.21", "5fbfbff10c5d6a4ec8a88e4c6ab4c28b95eee401"),
        ("21.75.31.124", "5a3ce9c14e7a08645677bbd1cfe7d8f956d53256"),
        ("65.23.51.170", "a5d43220bc8f112a3d426c84764f8c2a1150e616"),
        ("84.124.73.14", "1b0321dd1bb1fe518101ceef99462b947a01ff41"),
        ("43.213.53.83", "e56f6cbf5b7c4be0237986d5243b87aa6d51305a"),
    ],
)
def test_an_address_decides_the_beginning_of_an_id(host, node_id):
    octets = bytes.fromhex(node_id)
    assert is_valid(octets, host)
    assert make_id(host, octets) == octets
    assert make_id(host, bytes(19) + octets[-1:])[:2] == octets[:2]
    assert not is_valid(octets, "8.8.8.8")
    assert not is_valid(bytes((octets[0] ^ 1,)) + octets[1:], host)
    assert is_valid(octets, "192.168.1.1")


def test_who_chose_an_id_next_to_the_target_is_passed_over_for_honest_nodes():
    honest = [DhtContact(make_id(f"9.{i}.9.9", bytes((i,)) * 20), (f"9.{i}.9.9", 1)) for i in range(30)]
    liars = [DhtContact(bytes(19) + bytes((i,)), (f"8.{i}.8.8", 1)) for i in range(30)]
    lookup = Lookup(TARGET, [*liars, *honest], [])
    ids = {each.address: each.node_id for each in (*liars, *honest)}
    while not lookup.done:
        for address in lookup.next_to_ask(8):
            lookup.answered(address, ids[address], [], b"token")
    assert lookup.answers == DHT_CLOSEST
    nearest = sorted(honest, key=lambda each: each.node_id)[:DHT_CLOSEST]
    assert [each.address for each in lookup.closest] == [each.address for each in nearest]


def test_one_node_counts_of_a_public_address_and_all_of_a_private_one():
    for host, asked in (("9.9.9.9", 1), ("10.9.9.9", 3)):
        contacts = [DhtContact(make_id(host, bytes((i,)) * 20), (host, 1 + i)) for i in range(3)]
        lookup = Lookup(TARGET, contacts, [])
        first = lookup.next_to_ask(8)
        assert len(first) == asked
        lookup.failed(first[0])
        other = contacts[-1]._replace(address=(host, 99))
        lookup = Lookup(TARGET, [*contacts, other], [])
        assert len(lookup.next_to_ask(8)) == (1 if asked == 1 else 4)
