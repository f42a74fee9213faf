"""Fuzzes the answer pipeline and its fast path with mutated queries.

    python tests/dns/fuzz.py --count 1000000 --seed 1 [--keep tests/dns/corpus.txt]

For every message it checks that:

- no exception is raised;
- only responses and messages shorter than a header go unanswered;
- the reply fits the client's size limit, is well-formed, and is not answered if sent back;
- the fast path gives the same reply as the pipeline.

`--keep` saves the first query for each distinct outcome. The test suite replays that corpus.
"""

import random
import sys
import time
from functools import cache
from pathlib import Path

import typer
from dns.edns import GenericOption

from aspen.base.z32 import encode_key
from aspen.dns.dnssec.keys import StoredKey
from aspen.dns.dnssec.online import OnlineSigning
from aspen.dns.dnssec.rollover import KeyRing, ZoneKeys
from aspen.dns.wire.message import parse_query, validate_message
from aspen.errors import DnsWireError
from tests.support.dns.dns_servers import Served, Worker, long_texts, queries_for, query_for
from tests.support.dns.dns_zones import zone_from_text
from tests.support.dns.packets import KEY, Z32

CORPUS = Path(__file__).parent / "corpus.txt"
CUT_KEY = bytes(range(1, 33))
NODE_KEY = bytes(range(2, 34))
ZONE = """
a A 192.0.2.1
@ MX 10 a
*.w TXT wild
al CNAME b.al2
*.al2 CNAME a.other.
old DNAME new
up DNAME up.up
grow DNAME zzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzz
x.new A 192.0.2.2
sub NS ns.sub
ns.sub A 192.0.2.3
b.ent TXT "deep"
svc HTTPS 1 . alpn=h2
key CNAME _iroh.KEY.aspen.local.
"""


def make_served(*, signed: bool = False) -> Served:
    zones = [
        zone_from_text("example.", ZONE.replace("KEY", Z32) + long_texts("big", 8)),
        zone_from_text("other.", "a CNAME al.example.", consistency="consistent"),
        zone_from_text("closed.", "a A 192.0.2.9", query_acl=("192.0.2.0/24",)),
        zone_from_text("aspen.local.", "www A 192.0.2.8"),
    ]
    packet = "_iroh 30 TXT addr=192.0.2.1:1\nwww 30 CNAME KEY.\n@ 30 A 192.0.2.1"
    settings = {"origins": ("aspen.local", "x.example", "."), "nsid": "fuzz", "identity": "fuzz"}
    served = Served(packet, zones, [(1, NODE_KEY, (("192.0.2.7", 7300),))], **settings)
    served.put("_a._tcp 30 SRV 0 0 1 h.KEY.\n* 30 TXT wild\nd 30 DNAME e.KEY.", CUT_KEY)
    if signed:
        context = served.context = served.context._replace(online=OnlineSigning(per_s=1 << 30))
        keys = ZoneKeys(KeyRing((StoredKey(bytes(31) + b"\x07"),)))
        context.online.replace(dict.fromkeys(context.origins, keys))
        context.status.now_s = 1_800_000_000
    return served


@cache
def make_queries() -> list[bytes]:
    """Return a broad set of well-formed seed queries."""
    keys = [encode_key(key) for key in (KEY, CUT_KEY, NODE_KEY, bytes(32))]
    names = [".", "example.", "a.example.", "q.w.example.", "al.example.", "x.old.example.", "z.up.example."]
    names += ["h.sub.example.", "ent.example.", "big.example.", "svc.example.", "key.example.", "a.closed."]
    names += ["aspen.local.", "www.aspen.local.", "_aspen._udp.aspen.local.", "version.bind.", "a.other."]
    names += ["com.", "A." * 120, f"{'y' * 63}." * 3 + "grow.example."]
    subs = ("", "_iroh.", "x.d.", "_a._tcp.")
    names += [f"{sub}{key}{end}" for key in keys for sub in subs for end in (".aspen.local.", ".")]
    nsid = {"want_dnssec": True, "flags": 0, "options": [GenericOption(3, b"")]}
    cookie = {"options": [GenericOption(10, b"12345678")], "payload": 4096}
    queries = queries_for(names, "A TXT ANY SRV DS AXFR SOA", {}, {"payload": 700}, nsid, cookie)
    queries.append(query_for("version.bind.", "TXT", rdclass="CH", id=7))
    return queries + [query_for("example.", "SRV", id=7, flags=opcode << 11) for opcode in (4, 5, 6, 15)]


def mutate(query: bytes, rng: random.Random) -> bytes:
    data = bytearray(query)
    for _ in range(rng.choice((0, 1, 1, 2, 3, 5))):
        kind = rng.randrange(8)
        at = rng.randrange(len(data)) if data else 0
        if kind == 0 and data:
            data[at] = rng.randrange(256)
        elif kind == 1 and data:
            data[at] ^= 1 << rng.randrange(8)
        elif kind == 2:
            del data[at : at + rng.randrange(1, 8)]
        elif kind == 3:
            data[at:at] = rng.randbytes(rng.randrange(1, 8))
        elif kind == 4:
            data = data[: rng.randrange(len(data) + 1)]
        elif kind == 5 and len(data) > 11:
            data[rng.randrange(2, 12)] = rng.choice((0, 1, 2, 255))
        elif kind == 6 and data:
            data[at] = 0xC0
        else:
            data += b"\0\0\x29" + rng.randbytes(2) + bytes(5) + bytes((rng.randrange(9),)) + rng.randbytes(4)
    return bytes(data)


def check(query: bytes, worker: Worker) -> tuple[int, ...] | None:
    """Send the query and check the invariants. Return a summary of the outcome, or None if there is no
    reply."""
    reply = worker.assert_matches_pipeline(query)
    expects_no_reply = len(query) < 12 or query[2] & 0x80
    assert (reply is None) == bool(expects_no_reply)
    if reply is None:
        return None
    try:
        edns = parse_query(query).edns
    except DnsWireError:
        edns = None
    assert 12 <= len(reply) <= (512 if edns is None else min(max(edns.udp_bytes, 512), 1_232))
    assert reply[:2] == query[:2]
    assert reply[2] & 0xF8 == 0x80 | query[2] & 0x78
    validate_message(reply)
    assert worker.served.ask_wire(reply) is None
    tcp_reply = worker.served.ask_wire(query, tcp=True)
    assert 12 <= len(tcp_reply) <= 65_535
    assert (tcp_reply[:2], tcp_reply[2] & 0x80) == (query[:2], 0x80)
    assert not (reply[2] & 2 and tcp_reply[2] & 2)
    counts = [min(int.from_bytes(reply[at : at + 2], "big"), 3) for at in range(4, 12, 2)]
    return reply[2] & 0x7E, reply[3] & 15, *counts


def run(count: int, seed: int, *, signed: bool = False) -> dict[tuple[int, ...], bytes]:
    """Send `count` mutated queries and return the first query for each distinct outcome."""
    rng = random.Random(seed)
    worker = Worker(make_served(signed=signed))
    queries = make_queries()
    kinds: dict[tuple[int, ...], bytes] = {}
    for number in range(count):
        query = mutate(rng.choice(queries), rng)
        try:
            kind = check(query, worker)
        except Exception:
            print(f"query {number} of seed {seed}: {query.hex()}", file=sys.stderr)
            raise
        if kind is not None:
            kinds.setdefault(kind, query)
    return kinds


def main(count: int = 1_000_000, seed: int = 1, signed: bool = False, keep: Path | None = None) -> None:
    """Run the fuzzer. --signed signs the origins, and --keep saves one query for each distinct outcome."""
    started = time.monotonic()
    kinds = run(count, seed, signed=signed)
    print(f"{count} queries, {len(kinds)} kinds of outcome, {time.monotonic() - started:.0f} s")
    if keep is not None:
        keep.write_text("".join(f"{query.hex()}\n" for _, query in sorted(kinds.items())))


if __name__ == "__main__":
    typer.run(main)
