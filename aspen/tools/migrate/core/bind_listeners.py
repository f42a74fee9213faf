"""The addresses at which BIND answers, and the options that depend on which of them a request is sent to."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import ip_network
from typing import Final

from aspen.tools.migrate.core.access import EVERYWHERE, NOWHERE, Access, Addresses
from aspen.tools.migrate.core.bind_acl import MATCH_ALL, AclEvaluator, Match
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.named_conf import Scope, Statement

DEFAULT_PORT: Final = "53"
_FAMILIES: Final = {"listen-on": Addresses.parse("0.0.0.0/0"), "listen-on-v6": Addresses.parse("::/0")}
_AS_DESTINATIONS: Final = {"localhost": EVERYWHERE, "localnets": EVERYWHERE}
"""Both lists contain every address of the server, whichever those are."""


class Listeners:
    """BIND's listeners for plain DNS."""

    def __init__(self, configuration: Statement, interfaces: Addresses = EVERYWHERE) -> None:
        """`interfaces` has the addresses of BIND's machine, if they are known."""
        self._options = configuration.find("options") or Statement()
        self._acls = AclEvaluator(configuration, _AS_DESTINATIONS)
        self.endpoints = list(self._read_endpoints())
        """The addresses that each listener's list matches, and its port."""
        self._listed = Addresses.union(addresses for addresses, _ in self.endpoints)
        self._destinations = (self._listed & interfaces) or self._listed

    def _read_endpoints(self) -> Iterator[tuple[Addresses, int]]:
        port = Scope((self._options,)).value("port", DEFAULT_PORT)
        for keyword, family in _FAMILIES.items():
            listeners = self._options.find_all(keyword)
            if not listeners:
                yield family, int(port)
            for listener in listeners:
                if not (listener.argument("tls") or listener.argument("http") or listener.argument("proxy")):
                    addresses = family & self._acls.evaluate(listener.block).possible.unsigned
                    yield addresses, int(listener.argument("port") or port)

    def evaluate(self, option: Statement | None) -> Match:
        """Evaluate a list of destinations. It is certain for the requests that match at every listener."""
        if option is None:
            return MATCH_ALL
        match = self._acls.evaluate(option.block)
        return Match(~self._at_any_listener(~match.certain), self._at_any_listener(match.possible))

    def _at_any_listener(self, destinations: Access) -> Access:
        def clients(key: str | None) -> Addresses:
            return EVERYWHERE if destinations.addresses(key) & self._destinations else NOWHERE

        return Access(clients(None), {key: clients(key) for key in destinations.by_key})

    def findings(self) -> Iterator[Finding]:
        """Report the lists that leave out some addresses, unless they merely turn IPv6 off."""
        for keyword, family in _FAMILIES.items():
            listed = self._listed & family
            if listed == family or (keyword == "listen-on-v6" and not listed):
                continue
            yield Finding(
                Consequence.UNCHECKED,
                f"{keyword}: Aspen serves the zones on all addresses that its nodes listen on. BIND's list "
                f"is {listed.summary() or 'empty'}",
            )


def candidate_addresses(configuration: Statement, interfaces: Sequence[str]) -> list[tuple[str, int]]:
    """Return the addresses at which BIND may answer, given the addresses of this machine's interfaces."""
    listeners = Listeners(configuration).endpoints
    local = [(host, port) for addresses, port in listeners for host in interfaces if host in addresses]
    # The configuration may be a copy from another machine, whose addresses `listen-on` names.
    networks = [(ip_network(text), port) for addresses, port in listeners for text in addresses.networks()]
    named = [(str(network[0]), port) for network, port in networks if network.num_addresses == 1]
    has_local_ipv4 = any(":" not in host for host, _ in local)
    return local if has_local_ipv4 else [*named[:1], *local] or [("127.0.0.1", int(DEFAULT_PORT))]
