"""Where peers may be found, best guess first, and no more of it than fits."""

from aspen.limits import ADDRESS_BOOK_PEERS, ADDRESSES_PER_PEER
from aspen.net.address_book import AddressBook

PEER = b"P" * 32


def told(*entries: str) -> AddressBook:
    """Each entry is a host of the peer, and who told of it."""
    book = AddressBook()
    for host, source in map(str.split, entries):
        book.add(PEER, (host, 1), source)
    return book


def known(book: AddressBook) -> list[str]:
    assert [each.address for each in book.known(PEER)] == book.addresses(PEER)
    assert all(each.source == each.sources[0] for each in book.known(PEER))
    return [" ".join((each.address[0], *each.sources)) for each in book.known(PEER)]


def test_trusted_sources_come_first_and_within_one_the_newest():
    assert known(told()) == []
    book = told("old gossip", "a manual", "new gossip", "rumour unknown")
    assert known(book) == ["a manual", "new gossip", "old gossip", "rumour unknown"]
    assert known(told("a manual", "b manual", "a gossip")) == ["a manual gossip", "b manual"]  # young again


def test_an_address_names_all_who_told_of_it_and_stays_while_one_of_them_does():
    book = told("a dns", "a connected", "a gossip", "a dns", "b connected")
    assert "a connected gossip dns" in known(book)
    book.remove(PEER, "connected")
    assert known(book) == ["a gossip dns"]
    book.remove(PEER)
    assert book.peers() == []


def test_what_a_source_says_now_is_all_that_it_says():
    book = told("old gossip", "both manual", "both gossip")
    book.replace(PEER, [("new", 1)], "gossip")
    assert known(book) == ["both manual", "new gossip"]
    book.remove(PEER, "manual")
    book.replace(PEER, [], "gossip")  # a node that nobody can call
    assert book.peers() == []


def test_addresses_and_peers_are_bounded_and_a_flood_of_rumours_pushes_out_no_member():
    book = told("a manual", *(f"{number} gossip" for number in range(100)))
    assert len(known(book)) == ADDRESSES_PER_PEER
    for number in range(ADDRESS_BOOK_PEERS + 50):
        book.add(newest := number.to_bytes(32, "big"), ("rumour", 1), "gossip")
    assert len(book.peers()) == ADDRESS_BOOK_PEERS
    assert known(book)[:2] == ["a manual", "99 gossip"]
    assert book.addresses(newest) == [("rumour", 1)]


def test_a_rumour_finds_no_room_among_members_only():
    book = told()
    for number in range(ADDRESS_BOOK_PEERS):
        book.add(number.to_bytes(32, "big"), ("member", 1), "manual")
    book.add(PEER, ("rumour", 1), "gossip")
    assert known(book) == []
    book.add(PEER, ("member", 1), "manual")
    assert known(book) == ["member manual"]
