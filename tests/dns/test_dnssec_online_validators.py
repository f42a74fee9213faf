"""Signed origins as delv and Unbound see them."""

import asyncio
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

import dns.flags
import dns.message
import dns.rcode
import pytest
from loopback import serving
from packets import MemoryRecords, make_packet
from signed_world import SignedWorld, found
from test_dns_unbound import ask, unbound
from test_dnssec_online import NODE, ORIGIN, OTHER, RING, Z32, make_view, name_of, packets_of
from test_origin_rings import APEX, SignedOrigin
from test_origin_rings import ORIGIN as ORIGIN_BELOW

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.dnssec.rollover import ZoneKeys
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.authored_text import NewZone, RecordSet
from aspen.z32 import encode_key

QUESTIONS = {
    "a packet's record": (f"_iroh.{Z32}", "TXT", 1),
    "another type of it": (f"_iroh.{Z32}", "A", 0),
    "a key's address": (Z32, "A", 1),
    "a key's other types": (Z32, "TXT", 0),
    "a missing key": (OTHER, "TXT", 0),
    "a name under it": (f"_iroh.{OTHER}", "TXT", 0),
    "an alias": (f"www.{Z32}", "A", 2),
    "an alias to nowhere": (f"lost.{Z32}", "A", 1),
    "the apex": ("@", "SOA", 1),
    "its nameservers": ("@", "NS", 1),
    "its other types": ("@", "TXT", 0),
    "a node's endpoint": (f"_iroh.{NODE}", "TXT", 1),
    "a node's name": ("node-1._aspen._udp", "A", 1),
    "the nodes": ("_aspen._udp", "SRV", 1),
    "a key of the store": ("port.web.kv", "TXT", 1),
    "no key of the store": ("nope.kv", "TXT", 0),
    "the store's name": ("kv", "NS", 0),
}
DNSKEY_TEXT = format_rdata(DNSKEY, ZoneKeys(RING).submitted[0].dnskey)


class Served(NamedTuple):
    view: View
    port: int

    def publish(self, key: bytes) -> None:
        packets_of(self.view).put(
            make_packet('_iroh 30 TXT "relay=https://relay.example./"', encode_key(key)), key
        )


@pytest.fixture(params=[False, True], ids=["origin", "zone"])
async def served(request):
    """An origin made from settings, and one with a zone of its name."""
    view = make_view(authored=request.param, now_s=int(time.time()))
    async with serving(view) as port:
        yield Served(view, port)


async def run(*command: str | Path, data: bytes = b"") -> str:
    """Its output. Fails the test if the program fails."""
    done = await asyncio.to_thread(
        subprocess.run, command, input=data, capture_output=True, timeout=120, check=False
    )
    assert done.returncode == 0, f"{command}\n{done.stdout.decode()}\n{done.stderr.decode()}"
    return done.stdout.decode()


def mixed_case(name: str) -> str:
    return "".join(each.upper() if place % 3 else each for place, each in enumerate(name))


@pytest.mark.skipif(found("delv") is None, reason="delv is not installed")
async def test_delv_validates_every_answer(served, tmp_path):
    flags, protocol, algorithm, key = DNSKEY_TEXT.split(None, 3)
    anchor = f'"{ORIGIN}" static-key {flags} {protocol} {algorithm} "{key}";'
    (tmp_path / "anchor").write_text(f"trust-anchors {{ {anchor} }};\n")
    for kind, (name, rrtype, _) in QUESTIONS.items():
        asked = mixed_case(name_of(name))
        command = ["delv", "-a", tmp_path / "anchor", "@127.0.0.1", "-p", str(served.port), f"+root={ORIGIN}"]
        said = await run(*command, asked, rrtype)
        assert "fully validated" in said, f"{kind}\n{said}"


@pytest.mark.skipif(found("unbound") is None, reason="unbound is not installed")
async def test_unbound_validates_every_answer_and_finds_new_keys(served, tmp_path):
    """With RFC 8198: what it knows of missing names, it uses for others."""
    (tmp_path / "anchor.key").write_text(f"{ORIGIN} IN DNSKEY {DNSKEY_TEXT}\n")
    lines = [
        '  module-config: "validator iterator"',
        f'  trust-anchor-file: "{tmp_path}/anchor.key"',
        "  aggressive-nsec: yes",
        "  harden-below-nxdomain: yes",
        *("stub-zone:", f'  name: "{ORIGIN}"', f"  stub-addr: 127.0.0.1@{served.port}"),
    ]
    with unbound(tmp_path, *lines) as resolver:
        for kind, (name, rrtype, rrsets) in QUESTIONS.items():
            for asked in (name_of(name), mixed_case(name_of(name))):
                reply = await ask(resolver, asked, rrtype, want_dnssec=True)
                data = [rrset for rrset in reply.answer if rrset.rdtype != dns.rdatatype.RRSIG]
                assert (reply.rcode(), len(data)) == (dns.rcode.NOERROR, rrsets), f"{kind}\n{reply.to_text()}"
                assert reply.flags & dns.flags.AD, f"{kind}\n{reply.to_text()}"
        # Keys next to one that was denied: of the first, another name was asked for, of the second, the same.
        first, second = (bytes(31) + bytes((last,)) for last in (1, 2))
        assert not (await ask(resolver, name_of(encode_key(first)), "TXT", want_dnssec=True)).answer
        assert not (
            await ask(resolver, name_of(f"_iroh.{encode_key(second)}"), "TXT", want_dnssec=True)
        ).answer
        denied_s = time.monotonic()
        for key, within_s in ((first, 0.0), (second, 5.0)):
            served.publish(key)
            while True:
                reply = await ask(resolver, name_of(f"_iroh.{encode_key(key)}"), "TXT", want_dnssec=True)
                if reply.answer or time.monotonic() > denied_s + within_s:
                    break
                await asyncio.sleep(0.1)  # until the TTL of a second has passed
            assert "relay.example" in reply.to_text()
            assert reply.flags & dns.flags.AD


@pytest.mark.skipif(found("unbound") is None, reason="unbound is not installed")
async def test_unbound_follows_the_chain_from_the_zone_above(tmp_path):
    """Both are here: one node answers for the parent, which is signed in advance, and for the origin."""
    world = SignedWorld(tmp_path / "store", now_s=time.time() - 48 * 3_600)
    origin, author, parent = SignedOrigin(world), ZoneAuthor(world.proposer, world.zones), "example.com"
    servers = RecordSet("keys", "NS", 300, ("ns1",)), RecordSet("ns1", "A", 300, ("127.0.0.1",))
    await author.create(NewZone(parent, ("ns1",), records=servers))
    anchor = (await world.security.secure(name_from_text(parent))).dnskey
    await origin.security.secure(APEX)
    for _ in range(48):  # until the zone above has the DS
        world.now_s += 3_600
        await origin.rollovers.run(int(world.now_s * 1_000), 0)
    packets = MemoryRecords()
    packets.put(make_packet('_iroh 30 TXT "relay=https://relay.example./"'))
    view = View.build(packets, DnsSettings(origins=(ORIGIN_BELOW,)), world.zones, online=origin.online)
    view.touch.now_s = int(world.now_s)
    origin.keys.look()
    (tmp_path / "anchor.key").write_text(f"{parent}. IN DNSKEY {anchor}\n")
    async with serving(view) as port:
        lines = [
            '  module-config: "validator iterator"',
            f'  trust-anchor-file: "{tmp_path}/anchor.key"',
            "  aggressive-nsec: yes",
            *("stub-zone:", f'  name: "{parent}."', f"  stub-addr: 127.0.0.1@{port}"),
            *("stub-zone:", f'  name: "{ORIGIN_BELOW}."', f"  stub-addr: 127.0.0.1@{port}"),
        ]
        with unbound(tmp_path, *lines) as resolver:
            for name, rrsets in ((f"_iroh.{Z32}", 1), (f"_iroh.{OTHER}", 0)):
                reply = await ask(resolver, f"{name}.{ORIGIN_BELOW}.", "TXT", want_dnssec=True)
                data = [rrset for rrset in reply.answer if rrset.rdtype != dns.rdatatype.RRSIG]
                assert (reply.rcode(), len(data)) == (dns.rcode.NOERROR, rrsets), reply.to_text()
                assert reply.flags & dns.flags.AD, reply.to_text()
    world.store.close()
