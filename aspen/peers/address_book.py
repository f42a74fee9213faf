"""The address book, which maps endpoint IDs to network addresses and records where each address came from.

Every source of addresses writes to it (configuration, tickets, inbound connections, gossip, mDNS, DNS and
pkarr), and it is the only place where the dialler looks addresses up. Addresses are only hints: the node that
answers must prove that it has the key that was dialled, so a wrong address costs just one failed dial.

Each address also has the outcome of its latest dial. Hosts that failed before their key was known, such as a
bootstrap host that doesn't answer, are listed separately.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from aspen.base.dial_outcomes import Outcome
from aspen.base.limits import ADDRESS_BOOK_PEERS, ADDRESSES_PER_PEER, LOOKUP_MS, LOOKUP_REFRESH_MS
from aspen.base.ratelimit import keep_latest
from aspen.identity import Address, EndpointId, format_address

# A node keeps the failures of this many hosts whose key it doesn't know.
_ADDRESS_BOOK_HOSTS: Final = 256
# Such a failure is forgotten unless the next poll repeats it.
_ADDRESS_FAILURE_LIFE_MS: Final = LOOKUP_REFRESH_MS + LOOKUP_MS
# One error message lists at most this many failing addresses.
_ADDRESS_FAILURES_SHOWN: Final = 16

AUTHENTICATED_SOURCES: Final = ("connected", "inbound")
"""The marks of an authenticated connection's address, which count as the most trusted sources. At most one of
a peer's addresses has each mark, and only until that address fails."""
_FORMER_SOURCE: Final = "former"
"""The source of an address that has lost its mark, and that nothing else reports."""
_UNVERIFIED_SOURCES: Final = (
    "manual",
    "ticket",
    "remembered",
    "membership",
    "gossip",
    "mdns",
    "bootstrap",
    "dns",
    "pkarr",
    "offered",
)
"""The other sources, most trusted first. Unlisted sources rank last."""
_RANK: Final = dict.fromkeys(AUTHENTICATED_SOURCES, 0) | {
    source: rank for rank, source in enumerate(_UNVERIFIED_SOURCES, start=1)
}
"""The rank of each source. A lower rank is more trusted."""


@dataclass(slots=True, eq=False)
class KnownAddress:
    """One address of a peer. Times are according to `time.monotonic`."""

    address: Address
    sources: tuple[str, ...] = ()
    """The sources that reported this address, most trusted first."""
    seen_at: float = 0.0
    """When the address was last reported."""
    verified_at: float = 0.0
    """When a connection at this address was last authenticated, or 0 if none was."""
    outcome: Outcome = Outcome.UNTRIED
    resolved: tuple[Address, ...] = ()
    """The IP addresses that were last dialled for this address, which may be a host name."""

    @property
    def source(self) -> str:
        return self.sources[0]

    def drop_sources(self, *names: str) -> None:
        self.sources = tuple(name for name in self.sources if name not in names)
        if not self.sources and self.verified_at:
            self.sources = (_FORMER_SOURCE,)


class Failure(NamedTuple):
    address: Address
    source: str
    outcome: Outcome

    def __str__(self) -> str:
        return f"{format_address(self.address)} ({self.source}): {self.outcome.value}"


def describe_failures(failures: Sequence[Failure]) -> str:
    """Join failures into one line of limited length. Silent addresses come last, as they say the least."""
    ordered = sorted(failures, key=lambda failure: failure.outcome is Outcome.NO_ANSWER)
    texts = [str(failure) for failure in ordered[:_ADDRESS_FAILURES_SHOWN]]
    if omitted := len(failures) - len(texts):
        texts.append(f"and {omitted} more")
    return "; ".join(texts)


def _rank(source: str) -> int:
    return _RANK.get(source, len(_RANK))


def _sort_key(entry: KnownAddress) -> tuple[int, float]:
    return _rank(entry.source), -entry.seen_at


def _dialling_order(entries: Sequence[KnownAddress]) -> list[KnownAddress]:
    """Put the address that worked last first, and order the others by trust, and then newest first."""
    verified = (entry for entry in entries if entry.verified_at)
    latest = max(verified, key=lambda entry: entry.verified_at, default=None)
    return sorted(entries, key=lambda entry: (entry is not latest, _sort_key(entry)))


def _least_useful(entries: Sequence[KnownAddress]) -> KnownAddress:
    """Choose the address to evict: a dead one if possible, unless it is the best or was configured."""
    _best, *others = _dialling_order(entries)
    dead = [entry for entry in others if entry.outcome.is_failure and "manual" not in entry.sources]
    return (dead or others)[-1]


class AddressBook:
    """Stores the addresses of up to `ADDRESS_BOOK_PEERS` peers."""

    def __init__(self) -> None:
        self._peers: dict[EndpointId, list[KnownAddress]] = {}
        self._hosts: dict[Address, tuple[float, list[Failure]]] = {}
        """For each host without a known key, when it was last tried and which of its addresses failed."""

    def add(self, endpoint_id: EndpointId, address: Address, source: str) -> None:
        """Add an address, or add the source to an existing entry and refresh its timestamp.

        If the address book is full, adding a new peer evicts the least trusted peer. The new peer is ignored
        instead if `source` is trusted even less than that peer's best source.
        """
        if endpoint_id not in self._peers and len(self._peers) >= ADDRESS_BOOK_PEERS:
            trust = {peer: min(map(_sort_key, entries)) for peer, entries in self._peers.items()}
            least_trusted = max(trust, key=trust.__getitem__)
            best_rank, _age = trust[least_trusted]
            if best_rank < _rank(source):
                return
            del self._peers[least_trusted]
        entries = self._peers.setdefault(endpoint_id, [])
        address = (address[0], address[1])  # Keep only the host and port of a longer socket address.
        entry = next((each for each in entries if each.address == address), None)
        if entry is None:
            entry = KnownAddress(address)
            entries.append(entry)
        entry.seen_at = time.monotonic()
        if source in AUTHENTICATED_SOURCES:
            for other in entries:
                other.drop_sources(source)
            entry.verified_at = entry.seen_at
            self.record(endpoint_id, address, Outcome.CONNECTED)
        sources = {*entry.sources, source} - {_FORMER_SOURCE}
        entry.sources = tuple(sorted(sources, key=lambda name: (_rank(name), name)))
        if len(entries) > ADDRESSES_PER_PEER:
            entries.remove(_least_useful(entries))

    def replace(self, endpoint_id: EndpointId, addresses: Sequence[Address], source: str) -> None:
        """Replace a peer's addresses from `source`. An address stays if another source also reported it."""
        entries = self._peers.get(endpoint_id, [])
        for entry in entries:
            if entry.address not in addresses:
                entry.drop_sources(source)
        entries[:] = [entry for entry in entries if entry.sources]
        if not entries:
            self.remove(endpoint_id)
        for address in addresses:
            self.add(endpoint_id, address, source)

    def remove(self, endpoint_id: EndpointId) -> None:
        self._peers.pop(endpoint_id, None)

    def addresses(self, endpoint_id: EndpointId) -> list[Address]:
        """Return a peer's addresses in dialling order."""
        return [entry.address for entry in self.known(endpoint_id)]

    def known(self, endpoint_id: EndpointId) -> list[KnownAddress]:
        """Return a peer's addresses in dialling order, with their sources and outcomes."""
        return _dialling_order(self._peers.get(endpoint_id, ()))

    def verified(self, endpoint_id: EndpointId) -> tuple[Address, ...]:
        """Return the addresses at which a peer has been authenticated, starting with the latest."""
        return tuple(entry.address for entry in self.known(endpoint_id) if entry.verified_at)

    def peers(self) -> list[EndpointId]:
        return list(self._peers)

    # --- outcomes ---------------------------------------------------------------------------------

    def set_resolved(self, endpoint_id: EndpointId, address: Address, resolved: Sequence[Address]) -> None:
        """Note which IP addresses are dialled for `address`, so that their outcomes count as its own."""
        for entry in self._peers.get(endpoint_id, ()):
            if entry.address == address:
                entry.resolved = tuple(resolved)

    def record(self, endpoint_id: EndpointId, address: Address, outcome: Outcome) -> None:
        """Record the latest outcome at one of a peer's addresses. An unknown address is ignored."""
        for entry in self._peers.get(endpoint_id, ()):
            if address == entry.address or address in entry.resolved:
                entry.outcome = outcome
                if outcome.is_failure:
                    entry.drop_sources(*AUTHENTICATED_SOURCES)

    def record_host(self, host: Address, source: str, failed: Mapping[Address, Outcome]) -> None:
        """Replace the failures of a host whose key is unknown. A host name can have several addresses."""
        failures = [Failure(address, source, outcome) for address, outcome in failed.items()]
        keep_latest(self._hosts, host, (time.monotonic(), failures), _ADDRESS_BOOK_HOSTS)

    def host_failures(self) -> list[Failure]:
        """Return the recent failures at addresses that don't have an outcome as those of a peer."""
        oldest = time.monotonic() - _ADDRESS_FAILURE_LIFE_MS / 1_000
        failures = {
            failure.address: failure
            for tried_at, host_failures in self._hosts.values()
            if tried_at > oldest
            for failure in host_failures
        }
        for entries in self._peers.values():
            for entry in entries:
                if entry.outcome is not Outcome.UNTRIED:
                    failures.pop(entry.address, None)
        return [failures[address] for address in sorted(failures)]

    def failures(self, connected: Collection[EndpointId] = ()) -> list[Failure]:
        """Return the failures of all hosts, and of all peers but the `connected` ones."""
        # A machine that was set up again has a new key. Its former key's failure is no longer of interest.
        working = {address for endpoint_id in connected for address in self.verified(endpoint_id)[:1]}
        of_peers = [
            Failure(entry.address, entry.source, entry.outcome)
            for endpoint_id, entries in self._peers.items()
            if endpoint_id not in connected
            for entry in entries
            if entry.outcome.is_failure and entry.address not in working
        ]
        return [*dict.fromkeys(of_peers), *self.host_failures()]
