"""Extends `SignedZoneLab` with a hosting provider, whose names the zone's ALIAS records follow.

NSD serves the signed zone `hosting.example`. A validating Unbound is the nodes' resolver.
"""

from collections.abc import Callable, Mapping
from functools import partial

import dns.dnssec
import dns.rdataset
import dns.zone
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.e2e.forked import with_limits
from tests.support.lab.lab import HostNode, Lab
from tests.support.lab.signed_zone import SignedZoneLab
from tests.support.peers.nsd import NsdPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.programs import require
from tests.support.waiting import wait_until

HOSTING = "hosting.example."
PROVIDER = "198.51.100.53"
RESOLVER = "192.0.2.54"
_SIGNATURE_LIFETIME_S = 86_400

_UNBOUND_CONFIG = """
  access-control: 192.0.2.0/24 allow
  incoming-num-tcp: 100
  val-bogus-ttl: 1
  trust-anchor: "{zone} DNSKEY {dnskey}"
stub-zone:
  name: {zone}
  stub-addr: {provider}
"""


def _call_all(*functions: Callable[[], None]) -> None:
    for function in functions:
        function()


class HostingLab(SignedZoneLab):
    def __init__(self, lab: Lab, limits: Mapping[str, float]) -> None:
        """`limits` override values of `aspen.base.limits` in the nodes."""
        require("nsd")
        self._limits = limits
        super().__init__(lab)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._dnskey = dns.dnssec.make_dnskey(self._key.public_key(), "ECDSAP256SHA256", flags=257)
        self._serial = 0
        self._records: dict[str, list[str]] = {}
        self._provider = self.host("provider", PROVIDER)
        self._write_zone()
        zone = f"zone:\n  name: {HOSTING}\n  zonefile: hosting.zone"
        self._nsd = NsdPeer(self._provider.folder, zone, host=self._provider).start()
        host = self.host("resolver", RESOLVER)
        settings = _UNBOUND_CONFIG.format(zone=HOSTING, dnskey=self._dnskey, provider=PROVIDER)
        self.resolver = UnboundPeer(host.folder, settings, host=host).start()

    def _node(self, number: int, address: str, settings: dict[str, str]) -> HostNode:
        node = super()._node(number, address, settings)
        node.enter = partial(_call_all, node.enter, with_limits(**self._limits))
        return node

    def ttl(self, server: str, name: str) -> int:
        return self._exchange(server, name, "A").answer[0].ttl

    def publish(self, label: str, *records: str, forged_address: str | None = None) -> None:
        """Replace the records of a name at the provider. Each is a TTL, a type and data.

        `forged_address` replaces the name's A records after signing, which makes them bogus.
        """
        self._records[label] = list(records)
        self._write_zone({label: forged_address} if forged_address else None)

        def is_loaded() -> bool:
            self._nsd.reload()
            return self._exchange(PROVIDER, HOSTING, "SOA").answer[0][0].serial == self._serial

        wait_until(is_loaded, "NSD has loaded the zone", poll_s=0.1)

    def _write_zone(self, forged: Mapping[str, str] | None = None) -> None:
        self._serial += 1
        lines = [f"@ 1 SOA ns admin {self._serial} 60 60 600 1", "@ 60 NS ns", f"ns 60 A {PROVIDER}"]
        lines += [f"{label} {record}" for label, records in self._records.items() for record in records]
        zone = dns.zone.from_text("\n".join(lines), HOSTING, relativize=False)
        dns.dnssec.sign_zone(
            zone, keys=[(self._key, self._dnskey)], dnskey_ttl=60, lifetime=_SIGNATURE_LIFETIME_S
        )
        for label, address in (forged or {}).items():
            zone.replace_rdataset(f"{label}.{HOSTING}", dns.rdataset.from_text("IN", "A", 1, address))
        (self._provider.folder / "hosting.zone").write_text(zone.to_text(relativize=False))
