"""Dead addresses lose their marks, and make room for new ones."""

from aspen.base.dial_outcomes import Outcome
from aspen.base.limits import ADDRESSES_PER_PEER
from aspen.peers.address_book import AddressBook

PEER = b"p" * 32


def address(number):
    return f"192.0.2.{number}", 7300


def test_peer_can_move_any_number_of_times():
    book = AddressBook()
    book.add(PEER, address(0), "manual")
    book.record(PEER, address(0), Outcome.NO_ANSWER)
    for number in range(1, 3 * ADDRESSES_PER_PEER):
        book.add(PEER, address(number), "pkarr")
        assert {address(0), address(number)} <= set(book.addresses(PEER))
        book.add(PEER, address(number), "connected")
        book.add(PEER, address(number), "membership")
        book.record(PEER, address(number), Outcome.NO_ANSWER)
    assert len(book.addresses(PEER)) == ADDRESSES_PER_PEER


def test_only_the_latest_address_is_marked_and_is_dialled_first_even_after_a_failure():
    book = AddressBook()
    book.add(PEER, address(0), "manual")
    book.add(PEER, address(1), "inbound")
    book.add(PEER, address(2), "inbound")
    assert [entry.sources for entry in book.known(PEER)] == [("inbound",), ("manual",), ("former",)]
    book.record(PEER, address(2), Outcome.NO_ANSWER)
    assert [entry.sources for entry in book.known(PEER)] == [("former",), ("manual",), ("former",)]
    assert book.addresses(PEER) == [address(2), address(0), address(1)]


def test_repeated_announcement_keeps_the_outcome():
    book = AddressBook()
    book.replace(PEER, [address(1)], "gossip")
    book.record(PEER, address(1), Outcome.NO_ANSWER)
    book.replace(PEER, [address(1)], "gossip")
    assert [*map(str, book.failures(connected=()))] == ["192.0.2.1:7300 (gossip): no answer"]


def test_silent_bootstrap_host_is_cleared_when_it_connects():
    book = AddressBook()
    book.record_host(("ns1.example", 7300), "bootstrap", {address(1): Outcome.NO_ANSWER})
    assert [*map(str, book.host_failures())] == ["192.0.2.1:7300 (bootstrap): no answer"]
    book.add(PEER, address(1), "inbound")
    assert book.host_failures() == []
