"""A random walk of edits and queries over a `Site`.

A cache goes wrong when a query resembles an earlier one. So the walk uses few names, and most of its queries
repeat a recent one, either exactly or with one property changed. Most edits aim at a recent query too.
"""

import json
import random
import struct
from collections import deque
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import dns.rdatatype
from dns.edns import ECSOption

from aspen.base.z32 import encode_key
from aspen.dns.wire.message import COMPACT_OK, DNSSEC_OK, OPT, option
from aspen.errors import ZoneError
from aspen.operations.zone_data import PolicyChange
from aspen.state.kv.commands import KvDelete, KvSet
from aspen.state.packets.commands import PacketDelete
from aspen.state.settings import SettingDelete, SettingPut
from tests.nameserver.cache_site import MEMBER_KEY, Site
from tests.support.dns.dns_servers import long_texts, publication
from tests.support.dns.dns_zones import wire
from tests.support.dns.signed_world import DAY_S, FILE_HEAD
from tests.support.dns.variant_world import VIEWS

ORIGIN = "pk.example."
ORIGINS = [(ORIGIN,), (ORIGIN,), (ORIGIN, "."), (ORIGIN, "b.test."), (ORIGIN, f"a.{ORIGIN}")]
APEXES = ["test.", "test.", "a.test.", "b.a.test.", "other.", "example.", ORIGIN, ORIGIN, f"kv.{ORIGIN}"]
LABELS = ["a", "a", "b", "b", "c", "*", "ns1"]
UNUSED_LABELS = ["0", "d", "z", "aa", "ab", "zz", "ns2", "servile", "hostmaster", "y" * 52, "x" * 63]
KEYS = [bytes((number,)) * 32 for number in (1, 2, 3)]
KEY_LABELS = [encode_key(key) for key in (*KEYS, MEMBER_KEY)]
GENERATED_NAMES = [
    *("web.service", "web.service", "db.service", "blue.web.service", "_web._tcp.service", "service"),
    *("kv", "a.kv", "b.kv", "b.a.kv", "_aspen._udp", "_udp", "ns1"),
]
TYPES = [*["A"] * 10, *["TXT", "MX", "HTTPS", "SRV", "AAAA"] * 2, "NS", "CNAME", "DS", "ANY"]
RARE_TYPES = ["SOA", "DNAME", "RRSIG", "NSEC", "NSEC3", "DNSKEY", "PTR", "TYPE0", "TYPE65400", "MAILA"]

NETWORKS = ["10.0.0.0/8", "10.1.0.0/16", "10.2.0.0/16", "192.0.2.0/24", "2001:db8::/32"]
CLIENTS = ["10.1.0.1", "10.1.0.2", "10.2.0.1", "192.0.2.1", "198.51.100.1", "2001:db8::1"]
SUBNETS = [ECSOption.from_text(network).to_wire() for network in (*NETWORKS, "0.0.0.0/0")]
OPTIONS = {
    3: [b""],  # NSID
    8: [*SUBNETS, *SUBNETS, b"malformed"],
    9: [b""],  # EXPIRE
    10: [bytes(8), bytes(range(24))],  # A cookie
    12: [bytes(20)],  # Padding
    65_001: [b"unknown"],
}


class Question(NamedTuple):
    name: str
    rrtype: str
    is_lower_case: bool
    flags: int
    payload: int
    """The UDP payload size, or 0 for a query without EDNS."""
    edns_flags: int
    options: bytes
    client: str
    transport: str

    def to_wire(self, rng: random.Random) -> bytes:
        name = self.name if self.is_lower_case else in_random_case(rng, self.name)
        query = struct.pack(">6H", rng.getrandbits(16), self.flags, 1, 0, 0, bool(self.payload))
        query += wire(name) + struct.pack(">HH", dns.rdatatype.from_text(self.rrtype), 1)
        if not self.payload:
            return query
        opt = struct.pack(">xHHIH", OPT, self.payload, self.edns_flags, len(self.options))
        return query + opt + self.options


def in_random_case(rng: random.Random, name: str) -> str:
    """Mostly change whole labels, so that a query often has the same case as a stored name."""
    if rng.random() < 0.2:
        return "".join(rng.choice((letter, letter.upper())) for letter in name)
    return ".".join(rng.choice((label, label.upper())) for label in name.split("."))


async def walk(folder: Path, seed: int, rounds: int) -> Site:
    """Return the closed site. Raises `WrongReply`."""
    rng = random.Random(seed)
    settings = {
        "origins": ORIGINS[seed % len(ORIGINS)],
        "forward_for": rng.choice([(), ("10.1.0.1", "192.0.2.1"), ("10.0.0.0/8",)]),
        "subnet_from": ("10.1.0.2", "192.0.2.1", "2001:db8::1"),
        "minimal_responses": rng.random() < 0.2,
    }
    with closing(Site(folder, **settings)) as site:
        traffic = Traffic(site, rng)
        edits = Edits(site, rng, traffic)
        await edits.populate()
        for _ in range(rounds):
            await edits.make_one()
            site.notify()
            for _ in range(60):
                traffic.ask()
    return site


class Traffic:
    def __init__(self, site: Site, rng: random.Random) -> None:
        self._site = site
        self._rng = rng
        self.recent = deque[Question](maxlen=16)

    def owner(self) -> str:
        return ".".join(self._rng.choices(LABELS, k=self._rng.choice((1, 1, 1, 2, 2, 3))))

    def name(self) -> str:
        rng = self._rng
        origin = rng.choice(self._site.dns_settings.origins).lstrip(".")
        apex = rng.choice(APEXES)
        weights = {
            f"{self.owner()}.{apex}": 10,
            f"{rng.choice(UNUSED_LABELS)}.{apex}": 2,
            apex: 1,
            f"{rng.choice(('', 'a.', 'b.'))}{rng.choice(KEY_LABELS)}.{origin}": 4,
            f"{rng.choice(GENERATED_NAMES)}.{origin}": 4,
            f"{self.owner()}.outside.": 1,
        }
        return rng.choices([*weights], [*weights.values()])[0]

    def _new_question(self) -> Question:
        rng = self._rng
        codes = rng.sample([*OPTIONS], rng.choice((0, 0, 1, 2, 3)))
        return Question(
            name=self.name(),
            rrtype=rng.choice(TYPES if rng.random() < 0.9 else RARE_TYPES),
            is_lower_case=rng.random() < 0.4,
            flags=rng.choice((0, 0, 0x0100, 0x0130)),  # RD, AD and CD
            payload=rng.choice((0, 512, 600, 1_232, 1_232, 8_192)),
            edns_flags=rng.choice((0, 0, DNSSEC_OK, DNSSEC_OK, DNSSEC_OK | COMPACT_OK)),
            options=b"".join(option(code, rng.choice(OPTIONS[code])) for code in codes),
            client=rng.choice(CLIENTS),
            transport=rng.choice(("udp", "udp", "udp", "udp", "tcp", "tls", "quic")),
        )

    def _relative_of(self, name: str) -> str:
        """Return a sibling, a child or a cousin."""
        rng = self._rng
        labels = name.split(".")
        index = 1 if len(labels) > 3 and rng.random() < 0.2 else 0
        if labels[index] in KEY_LABELS:
            labels[index] = rng.choice(KEY_LABELS)
        elif len(name) < 100 and rng.random() < 0.15:
            labels.insert(0, rng.choice(LABELS))
        elif len(name) < 180:
            labels[index] = rng.choice(2 * LABELS + UNUSED_LABELS)
        return ".".join(labels)

    def _next_question(self) -> Question:
        rng = self._rng
        kind = rng.random()
        if kind < 0.08 or not self.recent:
            self.recent.append(self._new_question())
            return self.recent[-1]
        question = rng.choice(self.recent)
        if kind < 0.4:
            return question._replace(name=self._relative_of(question.name))
        if kind < 0.65:
            field = rng.choice((*Question._fields, "client", "client", "options"))
            return question._replace(**{field: getattr(self._new_question(), field)})
        return question

    def ask(self) -> None:
        question = self._next_question()
        for process in (self._site.worker, self._site.node_process):
            process.ask(question.to_wire(self._rng), question.transport, question.client)


class Edits:
    """Changes to all that a reply depends on. Those that break a rule of zones are skipped."""

    def __init__(self, site: Site, rng: random.Random, traffic: Traffic) -> None:
        self._site = site
        self._rng = rng
        self._traffic = traffic
        self._weights = {
            self._change_records: 12,
            self._import_zone: 4,
            self._delete_zone: 2,
            self._configure_zone: 6,
            self._change_signing: 4,
            self._change_view: 1,
            self._change_rule: 1,
            self._change_packet: 6,
            self._change_service: 3,
            self._change_key: 2,
            self._change_members: 1,
            self._change_status: 1,
            self._move_clock: 3,
        }

    async def populate(self) -> None:
        for view, network in zip(VIEWS, NETWORKS, strict=False):
            self._put_setting(f"view/{view}", networks=[network])
        for edit in (self._import_zone, self._change_signing, self._change_packet, self._change_service):
            for _ in range(4):
                with suppress(ZoneError):
                    await edit()

    async def make_one(self) -> None:
        if self._rng.random() < 0.4:
            self._site.staleness = "fresh"
            self._site.is_behind = False
        [edit] = self._rng.choices([*self._weights], [*self._weights.values()])
        with suppress(ZoneError):
            await edit()

    def _put_setting(self, name: str, **fields: object) -> None:
        self._site.apply(SettingPut(name, json.dumps(fields).encode()))

    # --- zones --------------------------------------------------------------------------------

    def _zone(self) -> str:
        existing = [apex for apex in APEXES if self._site.zones.has(wire(apex))]
        return self._rng.choice(existing or APEXES)

    def _target(self, apex: str) -> str:
        rng = self._rng
        name = f"{self._traffic.owner()}.{apex}" if rng.random() < 0.6 else self._traffic.name()
        name = name.replace("*", "d")
        return in_random_case(rng, name) if rng.random() < 0.4 else name

    def _rrset(self, apex: str) -> tuple[str, list[str]]:
        """Return a type and its data. The large RRsets come close to 512 or 1,232 bytes."""
        rng = self._rng
        count = rng.choice((1, 1, 2, 3, 3, rng.randint(20, 31), rng.randint(66, 76)))
        first = rng.randrange(100)
        targets = [self._target(apex) for _ in range(min(count, 20))]
        addresses = ("A", [f"192.0.2.{first + number}" for number in range(count)])
        return rng.choice(
            [
                *[addresses] * 5,
                *[("CNAME", targets[:1])] * 3,
                ("AAAA", [f"2001:db8::{first + number}" for number in range(count)]),
                ("TXT", [f'"{number}{"x" * (150 + first)}"' for number in range(min(count, 5))]),
                ("MX", [f"{number} {target}" for number, target in enumerate(targets)]),
                ("SRV", [f"0 0 80 {target}" for target in targets]),
                ("HTTPS", [rng.choice(("1 . alpn=h2", f"1 {targets[0]}", f"0 {targets[0]}"))]),
                ("NS", targets[:3]),
                ("DNAME", [rng.choice((targets[0], apex))]),
            ]
        )

    async def _set_rrset(self, apex: str, owner: str) -> None:
        rrtype, data = self._rrset(apex)
        changes = [f"set {owner} {self._rng.choice((60, 600))} {rrtype} {' | '.join(data)}"]
        if rrtype == "NS" and owner != "@":
            changes += [f"add {owner} NS ns1.{owner}", f"set ns1.{owner} A 192.0.2.54"]
            if self._rng.random() < 0.5:
                changes.append(f"set {owner} DS 1 13 2 {'ab' * 32}")
        with suppress(ZoneError):
            await self._site.change(*changes, zone=apex)

    async def _change_records(self) -> None:
        rng = self._rng
        apex = self._zone()
        names = [question.name for question in self._traffic.recent if question.name.endswith(f".{apex}")]
        asked = [name.removesuffix(f".{apex}") for name in names]
        owner = rng.choice([*asked, *asked, self._traffic.owner(), "*", "@"])
        with self._site.in_view(rng.choice(("", "", *VIEWS))):
            if rng.random() < 0.3:
                await self._site.change(f"delete {owner}", zone=apex)
            else:
                await self._set_rrset(apex, owner)

    async def _import_zone(self) -> None:
        """Create or replace a zone. The file always has the same serial."""
        apex = self._rng.choice(APEXES)
        await self._site.bring_in(
            FILE_HEAD.replace("ns1 host", self._rng.choice(("ns1 host", "NS1 Host"))), apex
        )
        for _ in range(self._rng.choice((0, 6, 12, 12))):
            await self._set_rrset(apex, self._traffic.owner())

    async def _delete_zone(self) -> None:
        with self._site.in_view(self._rng.choice(("", "", *VIEWS))):
            await self._site.delete(self._zone())

    async def _configure_zone(self) -> None:
        rng = self._rng
        self._site.configure(
            self._zone(),
            enabled=rng.random() < 0.9,
            consistency=rng.choice(("consistent", "leader")) if rng.random() < 0.1 else "stale",
            query_acl=tuple(rng.sample(NETWORKS, rng.choice((0, 0, 3)))),
            rotate_addresses=rng.random() < 0.5,
            views=(rng.choice(VIEWS),) if rng.random() < 0.15 else (),
        )

    async def _change_signing(self) -> None:
        rng = self._rng
        apex = ORIGIN if rng.random() < 0.2 else self._zone()
        if rng.random() < 0.2:
            await self._site.unsecure(apex, force=True)
        elif apex in self._site.dns_settings.origins:
            await self._site.secure(zone=apex)
        else:
            await self._site.secure(PolicyChange(denial=rng.choice(("nsec", "nsec3"))), apex)

    async def _change_view(self) -> None:
        """No network is ever in two views."""
        index = self._rng.randrange(len(VIEWS))
        networks = self._rng.sample(NETWORKS[index :: len(VIEWS)], self._rng.randint(1, 2))
        self._put_setting(f"view/{VIEWS[index]}", networks=networks)

    async def _change_rule(self) -> None:
        suffix = self._rng.choice(("a.test.", "c.test.", "b.a.other.", f"b.{ORIGIN}", "outside."))
        view = self._rng.choice(("", VIEWS[0]))
        name = f"forward/{suffix}.{view}" if view else f"forward/{suffix}"
        if not self._site.apply(SettingDelete(name)).changed:
            self._put_setting(name, suffix=suffix, view=view, servers=["127.0.0.1"])

    # --- generated names ----------------------------------------------------------------------

    async def _change_packet(self) -> None:
        rng = self._rng
        key = rng.choice(KEYS)
        if rng.random() < 0.15:
            self._site.apply(PacketDelete(key))
            return
        records = []
        for owner in rng.sample(("@", "a", "b", "a.b"), 3):
            target = rng.choice(("KEY.", "a.KEY.", "B.KEY.", self._target("test.")))
            address = f"{owner} 30 A 192.0.2.{rng.randrange(256)}"
            records.append(
                rng.choice((address, address, f"{owner} 30 CNAME {target}", f"{owner} 30 MX 1 {target}"))
            )
        # All but the last of these make the packet a zone, which has no precomputed answers.
        extras = ("* 30 A 192.0.2.9", "@ 30 SRV 0 0 80 a.KEY.", "c 30 DNAME KEY.", long_texts("a", 2, 190))
        records += rng.sample(extras, rng.randrange(2))
        self._site.apply(publication("\n".join(records), key, timestamp_us=self._site.index))

    async def _change_service(self) -> None:
        rng = self._rng
        service = rng.choice((b"web", b"web", b"db"))
        keys = [b"aspen/services/%b/i%d" % (service, number) for number in range(40)]
        self._site.apply(KvDelete(tuple(keys)))
        pairs = []
        for number, key in enumerate(rng.sample(keys, rng.choice((0, 1, 2, 3, 7, 28, 40)))):
            instance = {"addresses": [f"192.0.2.{number}"], "port": 80, "tags": [rng.choice(VIEWS)]}
            pairs.append((key, json.dumps(instance).encode()))
        if pairs:
            self._site.apply(KvSet(tuple(pairs)))

    async def _change_key(self) -> None:
        key = self._rng.choice((b"dns/a", b"dns/b", b"dns/a/b", b"dns/*"))
        value = b"%d" % self._site.index
        self._site.apply(KvDelete((key,)) if self._rng.random() < 0.3 else KvSet(((key, value),)))

    async def _change_members(self) -> None:
        self._site.set_members(*self._rng.sample(CLIENTS, self._rng.choice((0, 1, 1))))

    # --- the node -----------------------------------------------------------------------------

    async def _change_status(self) -> None:
        self._site.staleness = self._rng.choice(("fresh", "stale_serving", "stale_serving", "stale_failing"))
        self._site.is_behind = self._site.staleness == "fresh"

    async def _move_clock(self) -> None:
        """Renew the signatures that are due, and then move so far that none, some or all of them expire."""
        if self._rng.random() < 0.7:
            await self._site.renew()
        self._site.now_s += self._rng.choice((1, 11, 11, -DAY_S, DAY_S, DAY_S, 18 * DAY_S, 22 * DAY_S))
