"""A signed zone that clients add records to. dnspython validates it using the runner's correct clock."""

import json
from collections.abc import Iterable

import dns.dnssec
import dns.exception
import dns.name
import dns.query
import dns.rdatatype
import dns.zone

from tests.support.faults.testbed import FaultyNode

ZONE = "signed.example."
APEX = dns.name.from_text(ZONE)
RECORDS_PATH = f"/v1/zones/{ZONE}/records"
TRANSFER_S = 120.0


def change_adding(label: str) -> bytes:
    """Return the request body that adds a TXT record to a name."""
    change = {"op": "set", "name": label, "type": "TXT", "ttl": 60, "data": [label]}
    return json.dumps({"changes": [change]}).encode()


class SignedZone:
    def __init__(self, node: FaultyNode) -> None:
        """Create and sign the zone. Its first keys stay the trust anchor, as they would at a parent zone."""
        settings = {"transfer_acl": ["0.0.0.0/0"]}
        new = {"name": ZONE, "nameservers": ["ns.elsewhere.example."], "settings": settings}
        for path, body in (("/v1/zones", new), (f"/v1/zones/{ZONE}/dnssec", {})):
            answer = node.request("POST", path, body)
            assert answer.status in (200, 201), answer
        self._anchor = _transfer(node).find_rdataset(APEX, dns.rdatatype.DNSKEY)

    def missing(self, node: FaultyNode, names: Iterable[str]) -> list[str]:
        """Return the absolute names whose record is missing on a node."""
        zone = _transfer(node)
        return [name for name in names if zone.get_rdataset(name, dns.rdatatype.TXT) is None]

    def invalid(self, node: FaultyNode) -> list[str]:
        """Return the RRsets that a validating resolver would reject now."""
        zone = _transfer(node)
        keys = zone.get_rdataset(APEX, dns.rdatatype.DNSKEY)
        problems = []
        for name, rdataset in zone.iterate_rdatasets():
            if rdataset.rdtype == dns.rdatatype.RRSIG:
                continue
            signatures = zone.get_rdataset(name, dns.rdatatype.RRSIG, rdataset.rdtype)
            trusted = self._anchor if rdataset.rdtype == dns.rdatatype.DNSKEY else keys
            try:
                dns.dnssec.validate((name, rdataset), (name, signatures or ()), {APEX: trusted})
            except dns.exception.ValidationFailure:
                periods = [" to ".join(each.to_text().split()[5:3:-1]) for each in signatures or ()]
                problems.append(f"{name} {rdataset.rdtype.name}, signed for {periods}")
        return problems


def _transfer(node: FaultyNode) -> dns.zone.Zone:
    zone = dns.zone.Zone(APEX, relativize=False)
    dns.query.inbound_xfr(node.host, zone, port=node.dns_port, lifetime=TRANSFER_S)
    return zone
