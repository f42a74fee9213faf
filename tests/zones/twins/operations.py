"""What the operator does in the twin test. Public operations go to both twins, and private ones to `full`."""

import random
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import dns.asyncquery
import dns.message
import dns.opcode
import dns.rcode
import dns.reversename
import dns.update

from tests.support.destinations import store_destination
from tests.support.dns.name_servers import NameServer
from tests.support.e2e.clients import sign
from tests.support.real_node import HOST
from tests.support.waiting import eventually
from tests.zones.twins.twin import (
    BROKEN_TARGET,
    INSIDER,
    INTERNAL,
    KEYS,
    OUTSIDER,
    TIMEOUT_S,
    TSIG_SECRET,
    Twin,
)

SIGNED = "example.com"
PLAIN = "example.net"
REVERSE = "100.51.198.in-addr.arpa"
PUBLIC_ZONES = (SIGNED, PLAIN, REVERSE)
CLIENTS_ZONE = "127.in-addr.arpa"
CATALOG = "catalog.test"
VIEW_ONLY_ZONES = (f"secret.{SIGNED}", f"secret.{PLAIN}", "secret.lan", "www.public")
SECONDARY_ZONE = "secret-ad.lan"
BOGUS_ZONE = "secret-bogus.lan"
ACL_ZONE = "secret-acl.lan"
ACL_CHILD = f"closed.{SIGNED}"
"""A query ACL doesn't hide a zone's name in its parent. So both twins have this one, with other records."""
ACL_ORIGIN = "aspen.local"
VIEW_ORIGIN = f"secret-origin.{SIGNED}"
"""Both pkarr origins are governed by their zones. The bare twin doesn't even have the second one."""
FORWARDED = (f"secret-forwarded.{PLAIN}", "secret-forwarded.lan")
COPIES = {
    "variant-copy.test": f"{PLAIN}..internal",
    "zone-copy.test": "secret.lan",
    f"copy.{ACL_ZONE}": ACL_ZONE,
}

_LABELS = ("www", "mail", "a.b", "*.wild")
_SECRET_LABELS = ("secret-host", "secret.deep", "*.secret-wild")
_VIEWS = ("internal", "lab")


class Operator:
    def __init__(self, full: Twin, bare: Twin, seed: int) -> None:
        self.full = full
        self.bare = bare
        self.twins = (full, bare)
        self.names = {f"www.{zone}" for zone in (*FORWARDED, SECONDARY_ZONE, *COPIES)}
        """The names that have had records in either twin. The outsider guesses all of them."""
        self._random = random.Random(seed)
        self._numbers = count(1)

    async def set_up(self) -> None:
        # An origin without a zone is public, so its parent couldn't be signed without delegating it.
        await self.full.admin("PUT", "/v1/views/internal", {"networks": INTERNAL})
        await self._create_zone(self.full, VIEW_ORIGIN, views=["internal"])
        for twin in self.twins:
            await self._create_public_data(twin)
        await self._create_private_data()
        await self._name_outsider()
        await self._restrict_origins()
        await self._rotate_update_key()
        await self._copy_private_data()
        await self._cause_failures()
        await self._finish_round()

    async def run_round(self, repetitions: int) -> None:
        """Run each operation several times, in random order and with random arguments."""
        private = [
            self._change_variant,
            self._hide_in_variant,
            self._change_private_zone,
            self._add_private_alias,
            self._update_from_inside,
            self._change_audience,
            self._recreate_private_zone,
        ]
        await self._run_shuffled([self._change_public_record, *private] * repetitions)
        for twin in self.twins:
            await self._note_serials(twin)
        await self._run_shuffled(private)
        await self._finish_round()

    async def use_denial(self, denial: str) -> None:
        """Sign the public zone and its private child with this kind of chain."""
        request = {"policy": {"denial": denial}}
        await self.full.admin("POST", f"/v1/zones/{VIEW_ONLY_ZONES[0]}/dnssec", request)
        for twin in self.twins:
            assert (await twin.admin("POST", f"/v1/zones/{SIGNED}/dnssec", request))["denial"] == denial

    async def _run_shuffled(self, operations: list[Callable[[], Awaitable[None]]]) -> None:
        for operation in self._random.sample(operations, len(operations)):
            await operation()

    async def _finish_round(self) -> None:
        for twin in self.twins:
            await twin.settle()
        # An insider's queries fill the caches, and show that there is something to hide.
        for name in sorted(self.names):
            query = dns.message.make_query(name, "A", want_dnssec=True)
            reply = await dns.asyncquery.udp(query, HOST, TIMEOUT_S, self.full.dns_port, INSIDER)
            assert "10.20.0.1" in reply.to_text() or not name.startswith("dc1."), name

    # --- the initial state --------------------------------------------------------------------

    async def _create_public_data(self, twin: Twin) -> None:
        for key in KEYS:
            await twin.admin("PUT", f"/v1/tsig-keys/{key}", {"secret": TSIG_SECRET})
        settings = {"transfer_acl": [f"{OUTSIDER}#outside"], "notify": [f"{twin.secondary.address}#outside"]}
        await twin.admin("POST", f"/v1/zones/{CATALOG}/catalog", {"settings": settings})
        for zone in PUBLIC_ZONES:
            new = {"name": zone, "nameservers": ["ns.public."], "settings": {"update_keys": ["inside"]}}
            await twin.admin("POST", "/v1/zones", new)
            # A tiny zone would always be transferred in full.
            await self._change(twin, zone, "set", "padding", "TXT", *map(str, range(40)))
        await twin.admin("POST", f"/v1/zones/{SIGNED}/dnssec", {})
        await self._change(twin, SIGNED, "set", "www", "A", "192.0.2.1")
        await self._change(twin, SIGNED, "set", "@", "ALIAS", f"www.{SIGNED}.")
        await self._change(twin, PLAIN, "set", "link", "CNAME", f"dc1.secret.{SIGNED}.")
        await self._create_reverse_zone(twin, CLIENTS_ZONE, "client.public.")
        resources = [f"zone-only:{zone}" for zone in PUBLIC_ZONES]
        twin.token = (await twin.admin("PUT", "/v1/tokens/web", {"write": resources}))["token"]
        readable = ["queries", f"zone-only:{SIGNED}", f"zone-only:{PLAIN}", f"zone-only:{CLIENTS_ZONE}"]
        twin.monitor_token = (await twin.admin("PUT", "/v1/tokens/monitor", {"read": ["cluster"]}))["token"]
        twin.queries_token = (await twin.admin("PUT", "/v1/tokens/queries", {"read": readable}))["token"]
        await self._note_serials(twin)

    async def _note_serials(self, twin: Twin) -> None:
        await twin.settle()
        for zone in (*PUBLIC_ZONES, CATALOG):
            twin.serials[zone] = (await twin.admin("GET", f"/v1/zones/{zone}"))["serial"]

    async def _create_private_data(self) -> None:
        full = self.full
        await full.admin("PUT", "/v1/views/internal", {"networks": INTERNAL, "keys": ["inside"]})
        await full.admin("PUT", "/v1/views/lab", {"networks": ["127.3.0.0/16"]})
        for zone in (SIGNED, PLAIN):
            await self._change(full, f"{zone}..internal", "set", "www", "A", "10.20.0.1")
        for zone in VIEW_ONLY_ZONES:
            await self._create_zone(full, zone, views=["internal"])
        await full.admin("POST", f"/v1/zones/{VIEW_ONLY_ZONES[0]}/dnssec", {})
        for zone in (ACL_ZONE, ACL_CHILD):
            await self._create_zone(full, zone, query_acl=INTERNAL)
        await self._create_zone(self.bare, ACL_CHILD, address="10.99.0.1", query_acl=INTERNAL)
        secondary = {"primaries": [full.primary], "settings": {"views": ["internal"]}}
        await full.admin("POST", f"/v1/zones/{SECONDARY_ZONE}/primaries", secondary)
        for suffix in FORWARDED:
            rule = {"suffix": suffix, "servers": [full.internal_resolver.address], "view": "internal"}
            await full.admin("POST", "/v1/forwards", rule)
        await store_destination(full.node, "secret-hook", failure="the secret server is down")
        check = {"check": f"tcp:{full.dns_port}", "addresses": [HOST], "every_ms": 60_000}
        await full.admin("PUT", "/v1/checks/secret-service", check)

    async def _name_outsider(self) -> None:
        """In the statistics, this private name must neither replace the public one nor hide it."""
        await self._create_reverse_zone(
            self.full, f"2.{CLIENTS_ZONE}", "secret-client.lan.", views=["internal"]
        )

    async def _create_reverse_zone(self, twin: Twin, zone: str, outsider_name: str, **settings: Any) -> None:
        owner = str(dns.reversename.from_address(OUTSIDER))
        records = [{"name": owner, "type": "PTR", "ttl": 60, "data": [outsider_name]}]
        new = {"name": zone, "nameservers": ["ns.public."], "records": records, "settings": settings}
        await twin.admin("POST", "/v1/zones", new)

    async def _restrict_origins(self) -> None:
        await self.full.admin("POST", f"/v1/zones/{VIEW_ORIGIN}/dnssec", {})
        for twin in self.twins:
            await self._create_zone(twin, ACL_ORIGIN, query_acl=INTERNAL)
        packet = sign(more=("dc1 A 10.20.0.1", "dc1 TXT secret-endpoint"))
        assert (await self.full.handle.send("PUT", packet.path, packet.payload)).status == 204
        for label, origin in (("to-acl", ACL_ORIGIN), ("to-view", VIEW_ORIGIN)):
            name = f"dc1.{packet.z32}.{origin}"
            self.names |= {name, f"secret-service.service.{origin}", f"_aspen._udp.{origin}"}
            for twin in self.twins:
                await self._change(twin, PLAIN, "set", label, "CNAME", f"{name}.")

    async def _rotate_update_key(self) -> None:
        """Switch to a new key, and add it to the view only if its update is refused."""
        for twin in self.twins:
            await twin.admin(
                "PATCH", f"/v1/zones/{PLAIN}", {"settings": {"update_keys": ["inside", "rotated"]}}
            )
        if await self._try_update(PLAIN, "rotated") == dns.rcode.REFUSED:
            await self.full.admin("PATCH", "/v1/views/internal", {"keys": ["inside", "rotated"]})
        await self._update(PLAIN, "rotated")

    async def _copy_private_data(self) -> None:
        """Make the mistakes that publish private data, unless they are refused."""
        host = {"op": "set", "name": "secret-gateway", "type": "A", "data": ["198.51.100.44"]}
        mistakes: list[tuple[str, Any]] = [
            (f"zones/{copy}/copy?source={source}", None) for copy, source in COPIES.items()
        ]
        for zone in ("secret.lan", ACL_ZONE):
            mistakes.append((f"zones/{zone}/records", {"changes": [host], "ptr": True}))
        for path, body in mistakes:
            response = await self.full.attempt("POST", f"/v1/{path}", body)
            assert response.status < 300 or response.json["rule"] == "private"

    async def _cause_failures(self) -> None:
        full = self.full
        for zone in (ACL_ZONE, f"{PLAIN}..internal"):
            await self._change(full, zone, "set", "secret-failing", "ALIAS", BROKEN_TARGET)
        await full.settle()
        full.is_primary_broken = True
        notify = dns.message.make_query(SECONDARY_ZONE, "SOA")
        notify.set_opcode(dns.opcode.NOTIFY)
        await full.exchange(notify, HOST)
        await self._create_zone(full, BOGUS_ZONE, views=["internal"])
        with NameServer({(f"{BOGUS_ZONE}.", "DS"): [f"12345 13 2 {'ab' * 32}"]}, "lan.") as parent:
            for step in ({"policy": {"parents": [parent.address]}}, {"step": "check-parent"}):
                await full.admin("POST", f"/v1/zones/{BOGUS_ZONE}/dnssec", step)

        async def are_reported() -> bool:
            reasons = str((await full.admin("GET", "/healthz"))["reasons"])
            return all(name in reasons for name in (SECONDARY_ZONE, BOGUS_ZONE, "secret-failing"))

        await eventually(are_reported, "the administrator sees all failures")

    # --- random operations --------------------------------------------------------------------

    async def _change_public_record(self) -> None:
        zone = self._random.choice((SIGNED, PLAIN))
        record = self._record(_LABELS, "192.0.2")
        for twin in self.twins:
            await self._change(twin, zone, "set", *record)

    async def _change_variant(self) -> None:
        await self._change(self.full, self._variant(), "set", *self._record(_LABELS + _SECRET_LABELS))

    async def _hide_in_variant(self) -> None:
        operation = self._random.choice(("delete", "reset"))
        await self._change(self.full, self._variant(), operation, self._random.choice(_LABELS), "A")

    async def _change_private_zone(self) -> None:
        await self._change(self.full, self._private_zone(), "add", *self._record(_SECRET_LABELS))

    async def _add_private_alias(self) -> None:
        zone = self._random.choice((self._variant(), self._private_zone()))
        target = self._random.choice(
            (f"www.{SIGNED}.", f"dc1.{ACL_ZONE}.", "secret-service.service.aspen.local.")
        )
        await self._change(self.full, zone, "set", "secret-alias", "ALIAS", target)

    async def _update_from_inside(self) -> None:
        await self._update(self._random.choice((SIGNED, PLAIN, *VIEW_ONLY_ZONES)), "inside")

    async def _change_audience(self) -> None:
        settings = {"views": self._random.choice((["internal"], _VIEWS))}
        await self.full.admin(
            "PATCH", f"/v1/zones/{self._random.choice(VIEW_ONLY_ZONES)}", {"settings": settings}
        )

    async def _recreate_private_zone(self) -> None:
        zone = self._random.choice(VIEW_ONLY_ZONES)
        await self.full.admin("DELETE", f"/v1/zones/{zone}")
        await self._create_zone(self.full, zone, views=["internal"])

    def _variant(self) -> str:
        return f"{self._random.choice((SIGNED, PLAIN))}..{self._random.choice(_VIEWS)}"

    def _private_zone(self) -> str:
        return self._random.choice((*VIEW_ONLY_ZONES, ACL_ZONE, ACL_CHILD))

    def _record(self, labels: tuple[str, ...], network: str = "10.20.1") -> tuple[str, str, str]:
        address = f"{network}.{self._random.randrange(1, 255)}"
        return self._random.choice(labels), self._random.choice(("A", "A", "TXT")), address

    # --- requests -----------------------------------------------------------------------------

    async def _create_zone(self, twin: Twin, zone: str, address: str = "10.20.0.1", **settings: Any) -> None:
        records = [{"name": "dc1", "type": "A", "ttl": 60, "data": [address]}]
        settings["update_keys"] = ["inside"]
        new = {"name": zone, "nameservers": ["dc1"], "records": records, "settings": settings}
        # A signed parent shows the name of this child, which both twins have.
        await twin.admin("POST", "/v1/zones?publish=true" if zone == ACL_CHILD else "/v1/zones", new)
        self.names |= {zone, f"dc1.{zone}"}

    async def _change(self, twin: Twin, zone: str, op: str, label: str, rrtype: str, *data: str) -> None:
        change = {"op": op, "name": label, "type": rrtype, "data": data}
        await twin.admin("POST", f"/v1/zones/{zone}/records", {"changes": [change]})
        apex, _, _ = zone.partition("..")
        self.names.add(f"{label.replace('*', 'any')}.{apex}".removeprefix("@."))

    async def _update(self, zone: str, key: str) -> None:
        assert await self._try_update(zone, key) == dns.rcode.NOERROR

    async def _try_update(self, zone: str, key: str) -> int:
        label = f"secret-lease{next(self._numbers)}"
        update = dns.update.UpdateMessage(zone, keyring=KEYS[key])
        update.add(label, 60, "A", "10.20.2.1")
        self.names.add(f"{label}.{zone}")
        return (await self.full.exchange(update, INSIDER)).rcode()
