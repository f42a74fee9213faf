"""Queries Unbound and NSD throughout a migration, and checks every answer.

Each query is for a new name below the wildcard `*.any`, so that Unbound can't answer it from its cache. The
wildcard's address tells which version of the zone the answer came from.
"""

import socket
import threading
from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from itertools import count

import dns.flags
import dns.message
import dns.query
import dns.rcode

from tests.support.lab.old_servers import NO_ANSWER, NSD, MigrationLab
from tests.support.waiting import wait_until

UNBOUND = "127.0.0.1"


class QueryLoad(threading.Thread):
    """A context manager that collects answers that are missing, not validated or stale in `failures`."""

    def __init__(self, lab: MigrationLab, zones: Iterable[str], signed: Iterable[str], at_nsd: Iterable[str]):
        super().__init__()
        self._lab = lab
        self._questions = [*((UNBOUND, zone) for zone in zones), *((NSD, zone) for zone in at_nsd)]
        self._signed = set(signed)
        self._stopping = threading.Event()
        self._serials: dict[str, int] = {}
        self._rounds = 0
        self.versions: dict[str, int] = {}
        """The oldest version of each zone that isn't stale. The default is 1."""
        self.counts: Counter[str] = Counter()
        self.failures: list[str] = []

    def __enter__(self) -> QueryLoad:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self.join()

    def wait_round(self) -> None:
        """Wait until every question has been asked again."""
        target = self._rounds + 2
        wait_until(lambda: self._rounds >= target, "the zones were queried", 120, 0.02)

    def run(self) -> None:
        for number in count():
            for server, zone in self._questions:
                try:
                    failure = self._check(server, zone, f"n{number}.any.{zone}")
                except NO_ANSWER as error:
                    failure = repr(error)
                if failure:
                    self.failures.append(f"{server} {zone}: {failure}")
            self._rounds += 1
            if self._stopping.wait(0.05):
                return

    def _ask(self, server: str, name: str, rrtype: str) -> dns.message.Message:
        self.counts["NSD" if server == NSD else "Unbound"] += 1
        query = dns.message.make_query(name, rrtype, want_dnssec=True)
        with closing(self._lab.client.open_socket(socket.SOCK_DGRAM)) as udp:
            udp.setblocking(False)
            return dns.query.udp(query, server, timeout=30, sock=udp)

    def _check(self, server: str, zone: str, name: str) -> str:
        """Return what is wrong with the answer for a name, or an empty string."""
        oldest = self.versions.get(zone, 1)
        reply = self._ask(server, name, "A")
        addresses = [rdata.address for rrset in reply.answer if rrset.rdtype == 1 for rdata in rrset]
        if len(addresses) != 1:
            return f"{dns.rcode.to_text(reply.rcode())} with the addresses {addresses}"
        version = int(addresses[0].rpartition(".")[2])
        if version < oldest:
            return f"version {version} is stale"
        if server == NSD:
            return self._check_secondary(zone, is_signed=len(reply.answer) == 2)
        if zone in self._signed:
            if not reply.flags & dns.flags.AD:
                return "not validated"
            self.counts["validated by Unbound"] += 1
        return ""

    def _check_secondary(self, zone: str, *, is_signed: bool) -> str:
        if zone in self._signed and not is_signed:
            return "not signed"
        serial = self._ask(NSD, zone, "SOA").answer[0][0].serial
        previous = self._serials.get(zone, serial)
        self._serials[zone] = serial
        return f"the serial fell from {previous} to {serial}" if serial < previous else ""
