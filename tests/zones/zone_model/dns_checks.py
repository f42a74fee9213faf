"""Compares answers and zone transfers with the model, and verifies their signatures with dnspython."""

from collections.abc import Iterable

import dns.dnssec
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.rrset
import dns.xfr
import dns.zone
import pytest
from dns.rdatatype import DNSKEY, NS, NSEC, NSEC3, NSEC3PARAM, RRSIG

from tests.zones.zone_model.formats import absolute, relative
from tests.zones.zone_model.interfaces import TIMEOUT_S, Target, tsig_key
from tests.zones.zone_model.model import Key, RRset, rrset

_NOT_MODELLED = {"SOA", "RRSIG", "NSEC", "NSEC3", "NSEC3PARAM", "DNSKEY", "CDS", "CDNSKEY"}
Records = dict[Key, RRset]


def expected_answer(served: Records, zone: str, name: str, rrtype: str) -> tuple[str, Records]:
    """Return the response code and the answer section (RFC 1034 §4.3.2)."""
    owners = {owner for owner, _ in served}
    exists = any(owner == name or owner.endswith(f".{name}") for owner in owners)
    source = name if exists else ".".join(["*", *name.split(".")[1:]])
    if not exists and source not in owners:
        return "NXDOMAIN", {}
    if (source, rrtype) in served:
        return "NOERROR", {(name, rrtype): served[source, rrtype]}
    if cname := served.get((source, "CNAME")):
        (target,) = cname.data
        rcode, answer = expected_answer(served, zone, relative(target, zone), rrtype)
        return rcode, {(name, "CNAME"): cname, **answer}
    return "NOERROR", {}


def address_for(server: tuple[str, int], name: str, client: str) -> str:
    """Return the address that an unsigned query gets, or the response code."""
    host, port = server
    response = dns.query.udp(dns.message.make_query(name, "A"), host, TIMEOUT_S, port, client)
    return str(response.answer[0][0]) if response.answer else dns.rcode.to_text(response.rcode())


def _rrsets_of(zone: dns.zone.Zone) -> list[dns.rrset.RRset]:
    return [dns.rrset.from_rdata_list(name, each.ttl, each) for name, each in zone.iterate_rdatasets()]


def _nsec3_links(rrsets: Iterable[dns.rrset.RRset]) -> dict[str, str]:
    """Return the data of the NSEC3 records by their hashes."""
    return {each.name[0].decode(): "\n".join(map(str, each)) for each in rrsets if each.rdtype == NSEC3}


class DnsObserver:
    """A secondary server and a validating client of one zone in one view."""

    def __init__(self, address: tuple[str, int], target: Target) -> None:
        self._host, self._port = address
        self._zone = target.zone
        self._key = tsig_key(target.view)
        self._copy = self._empty_zone()
        self._verified: set[object] = set()

    def _empty_zone(self) -> dns.zone.Zone:
        return dns.zone.Zone(self._zone, relativize=False)

    def _transfer(self, zone: dns.zone.Zone) -> list[dns.rrset.RRset]:
        """Update a zone by IXFR, or by AXFR if it is empty, and return its RRsets."""
        query, _ = dns.xfr.make_query(zone, keyring=self._key)
        dns.query.inbound_xfr(self._host, zone, query, self._port, TIMEOUT_S)
        return _rrsets_of(zone)

    def _records(self, rrsets: Iterable[dns.rrset.RRset]) -> Records:
        return {
            (relative(str(each.name), self._zone), each.rdtype.name): rrset(each.ttl, *map(str, each))
            for each in rrsets
            if each.rdtype.name not in _NOT_MODELLED
        }

    def check_absence(self) -> None:
        with pytest.raises(dns.xfr.TransferError, match="NOTAUTH"):
            self._transfer(self._empty_zone())

    def check_transfers(
        self, served: Records, optional: Records, *, is_signed: bool, nsec3param: str
    ) -> Records:
        """Return `served`, with those of the `optional` records that the zone has."""
        full = self._empty_zone()
        rrsets = self._transfer(full)
        transferred = self._records(rrsets)
        served = served | {key: records for key, records in optional.items() if key in transferred}
        assert transferred == served
        assert self._records(self._transfer(self._copy)) == served
        assert self._copy == full
        assert any(each.rdtype in (RRSIG, NSEC, NSEC3, NSEC3PARAM, DNSKEY) for each in rrsets) == is_signed
        if is_signed:
            cuts = {each.name for each in rrsets if each.rdtype == NS} - {full.origin}
            without_glue = [each for each in rrsets if each.name.parent() not in cuts]
            unused_types = (NSEC,) if nsec3param else (NSEC3, NSEC3PARAM)
            assert not any(each.rdtype in unused_types for each in rrsets)
            if nsec3param:
                self._check_nsec3_chain(without_glue, nsec3param)
            else:
                self._check_nsec_chain(without_glue)
            self._verify([each for each in without_glue if each.name not in cuts or each.rdtype != NS])
        return served

    def _check_nsec_chain(self, rrsets: list[dns.rrset.RRset]) -> None:
        names = sorted({each.name for each in rrsets if each.rdtype not in (NSEC, RRSIG)})
        chain = {each.name: each[0] for each in rrsets if each.rdtype == NSEC}
        assert sorted(chain) == names
        for name, following in zip(names, [*names[1:], names[0]], strict=True):
            next_name, *types = str(chain[name]).split()
            assert next_name == str(following)
            assert set(types) == {each.rdtype.name for each in rrsets if each.name == name}

    def _hash(self, name: dns.name.Name) -> str:
        (parameters,) = self._copy.find_rdataset(self._copy.origin, NSEC3PARAM)
        return dns.dnssec.nsec3_hash(
            name, parameters.salt, parameters.iterations, parameters.algorithm
        ).lower()

    def _check_nsec3_chain(self, rrsets: list[dns.rrset.RRset], nsec3param: str) -> None:
        """Every name has a link, and so has every empty non-terminal (RFC 5155 §7.1)."""
        ordinary = [each for each in rrsets if NSEC3 not in (each.rdtype, each.covers)]
        names = {self._hash(name): name for each in ordinary for name in self._path_to(each.name)}
        hashes = sorted(names)
        chain = _nsec3_links(rrsets)
        assert sorted(chain) == hashes
        for hashed, following in zip(hashes, [*hashes[1:], hashes[0]], strict=True):
            types = sorted({each.rdtype for each in ordinary if each.name == names[hashed]})
            assert chain[hashed] == " ".join([nsec3param, following, *(each.name for each in types)])

    def _path_to(self, name: dns.name.Name) -> list[dns.name.Name]:
        """Return the names from the apex down to this one."""
        return [name.split(depth)[1] for depth in range(len(self._copy.origin), len(name) + 1)]

    def _check_nsec3_proof(self, response: dns.message.Message) -> None:
        """A negative answer has exactly the links that RFC 5155 §7.2.2 to §7.2.5 require."""
        chain = _nsec3_links(_rrsets_of(self._copy))
        path = self._path_to(response.question[0].name)
        existing = [name for name in path if self._hash(name) in chain]
        encloser = existing[-1]
        proved = [encloser]
        if existing != path:
            proved += [path[len(existing)], dns.name.from_text("*", encloser)]
        owners = [
            max((owner for owner in chain if owner <= hashed), default=max(chain))
            for hashed in map(self._hash, proved)
        ]
        assert _nsec3_links(response.authority) == {owner: chain[owner] for owner in owners}

    def _verify(self, rrsets: list[dns.rrset.RRset]) -> None:
        apex = self._copy.origin
        keys = self._copy.find_rdataset(apex, DNSKEY)
        signatures = {(each.name, each.covers): each for each in rrsets if each.rdtype == RRSIG}
        signed = {(each.name, each.rdtype): each for each in rrsets if each.rdtype != RRSIG}
        assert signatures.keys() == signed.keys()
        for key, records in signed.items():
            evidence = (key, frozenset((*records, *signatures[key], *keys)))
            if evidence not in self._verified:
                dns.dnssec.validate(records, signatures[key], {apex: keys})
                self._verified.add(evidence)

    def check_answer(self, served: Records, name: str, rrtype: str, *, is_signed: bool) -> None:
        """Call this after `check_transfers`, which fetches the keys."""
        query = dns.message.make_query(absolute(name, self._zone), rrtype, want_dnssec=True)
        query.use_tsig(self._key)
        response, _ = dns.query.udp_with_fallback(query, self._host, TIMEOUT_S, self._port)
        answer = (dns.rcode.to_text(response.rcode()), self._records(response.answer))
        assert answer == expected_answer(served, self._zone, name, rrtype), query.question
        if is_signed:
            if not response.answer and self._copy.get_rdataset(self._copy.origin, NSEC3PARAM):
                self._check_nsec3_proof(response)
            else:
                assert response.answer or any(each.rdtype == NSEC for each in response.authority)
            self._verify(response.answer + response.authority)
