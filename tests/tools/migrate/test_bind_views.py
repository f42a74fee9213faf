"""After `aspen migrate bind`, every client gets the same answers from Aspen as from BIND with its views.

With `--large`, every client sends every query, and `-s` shows the counts.
"""

import asyncio
import dataclasses
import json
import random
import re
import socket
from collections import Counter
from contextlib import ExitStack, closing, suppress
from itertools import product
from pathlib import Path

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.tsig
import dns.xfr
import msgspec
import pytest

from aspen.client import NodeClient
from aspen.dns.wire.message import NS, SOA, TSIG
from aspen.migrate import migrate, read_bind
from tests.support.cli.runner import aspen
from tests.support.dns.knot_peer import Sections, sections_of
from tests.support.dns.split_zone import admin_url, view_of
from tests.support.dns.validators import RESOLVER_OPTIONS, stub
from tests.support.lab.inside import inside
from tests.support.lab.lab import DNS_PORT, Host, Lab
from tests.support.peers.bind import BindPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.programs import needs
from tests.support.real_node import node_in_thread
from tests.support.tiers import scaled
from tests.support.waiting import wait_until
from tests.tools.migrate import bind_views
from tests.tools.migrate.bind_views import CLIENTS, KEYS, QUERY_NAMES, QUERY_TYPES, SIGNED, UNSIGNED, VIEWS

KEY_WITHOUT_ACCESS = re.compile(
    r"Aspen allows queries by address only|allows queries from \S+ with the key \w+, which"
)
"""The one difference that needs action: a view's key doesn't open a zone that has a query ACL."""
pytestmark = [pytest.mark.slow, pytest.mark.root, needs("named", "unbound")]

BIND_PORT = bind_views.PORT
RESOLVER_PORT = 5454
TIMEOUT_S = 30
SOA_TIMERS_BYTES = 16


@dataclasses.dataclass
class Site:
    """BIND and a node on one host, which also has the addresses of all clients."""

    host: Host
    folder: Path
    url: str
    dnskey: str
    report: dict

    def aspen(self, *arguments, code=0):
        return aspen(*arguments, "--addr", self.url, code=code)

    def migrate(self, *zones: str, replace: bool = False, publish: bool = False, ok: bool = True) -> dict:
        async def run():
            server = await read_bind(self.folder / "named.conf", zones=zones)
            async with NodeClient(self.url) as client:
                return await migrate(client, server, replace=replace, publish=publish)

        report = asyncio.run(run())
        urgent = [each for each in report.findings if each.consequence.needs_action]
        unexpected = [each for each in urgent if not KEY_WITHOUT_ACCESS.search(each.message)]
        assert (not unexpected) == ok, str(unexpected)
        assert report.ok == (not urgent)
        return msgspec.to_builtins(report)


def make_query(name: str, zone: str, rrtype: str, key: str | None = None, **options) -> dns.message.Message:
    query = dns.message.make_query(zone if name == "@" else f"{name}.{zone}", rrtype, use_edns=0, **options)
    if key is not None:
        query.use_tsig(dns.tsig.Key(key, bind_views.SECRET))
    return query


def exchange(wire: bytes, client: str, port: int, timeout_s: float = TIMEOUT_S) -> bytes:
    family, server = (socket.AF_INET6, "::1") if ":" in client else (socket.AF_INET, "127.0.0.1")
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.bind((client, 0))
        sock.settimeout(timeout_s)
        sock.sendto(wire, (server, port))
        return sock.recv(65_535)


def is_serving(port: int, zone: str, client: str = "127.0.0.1") -> bool:
    with suppress(OSError):
        return bool(sections_of(exchange(make_query("@", zone, "SOA").to_wire(), client, port, 0.05)).answer)
    return False


@pytest.fixture(scope="module", params=scaled([1], large=[1, 2, 3]))
def migrated(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("bind")
    dnskey = bind_views.write_server(folder, seed=request.param)
    with closing(Lab(folder / "lab")) as lab, ExitStack() as stack:
        host = lab.host("site")
        host.ip(*(f"addr add {client} dev lo" for client in CLIENTS))
        stack.enter_context(BindPeer(folder, host=host).start_verbatim())
        with inside(host):
            settings = {"host": "::", "dns_port": DNS_PORT, "workers": scaled(0, large=1)}
            thread = stack.enter_context(node_in_thread(folder / "node", dns=settings))
            site = Site(host, folder, admin_url(thread.node), dnskey, {})
            site.report = site.migrate()
        yield site


@pytest.fixture
def site(migrated):
    with inside(migrated.host):
        yield migrated


def essence(reply: bytes) -> Sections:
    """Drop what may differ between correct servers: the serial and optional additional records."""
    sections = sections_of(reply)

    def without_serial(records):
        return frozenset(
            (owner, rrtype, ttl, rdata[-SOA_TIMERS_BYTES:] if rrtype == SOA else rdata)
            for owner, rrtype, ttl, rdata in records
        )

    is_referral = any(rrtype == NS for _, rrtype, _, _ in sections.authority)
    glue = frozenset(record for record in sections.additional if is_referral and record[1] != TSIG)
    return sections._replace(
        answer=without_serial(sections.answer), authority=without_serial(sections.authority), additional=glue
    )


def kind_of(sections: Sections) -> str:
    if sections.rcode:
        return dns.rcode.to_text(sections.rcode)
    return "answer" if sections.answer else "referral" if sections.additional else "NODATA"


def compare(cases) -> None:
    """Send each query from its client to both servers."""
    kinds = Counter()
    for query, client in cases:
        wire = query.to_wire()
        theirs = essence(exchange(wire, client, BIND_PORT))
        assert essence(exchange(wire, client, DNS_PORT)) == theirs, f"{query.question[0]} from {client}"
        kinds[kind_of(theirs)] += 1
    print(f"\n{kinds.total()} equal responses: {dict(kinds)}")


def sample(items, count: int) -> list:
    items = list(items)
    return scaled(random.Random(45).sample(items, count), large=items)


def test_each_client_gets_its_view(site):
    wire = make_query("view", UNSIGNED, "TXT").to_wire()
    for port in (BIND_PORT, DNS_PORT):
        assert {
            client: view_of(dns.message.from_wire(exchange(wire, client, port))) for client in CLIENTS
        } == CLIENTS


def test_answers_are_the_same(site):
    cases = sample(product(QUERY_NAMES, (SIGNED, UNSIGNED), QUERY_TYPES, CLIENTS), 1_200)
    compare((make_query(name, zone, rrtype), client) for name, zone, rrtype, client in cases)


def test_answers_with_keys_are_the_same(site):
    cases = sample(product(QUERY_NAMES, QUERY_TYPES, KEYS, CLIENTS), 150)
    compare((make_query(name, UNSIGNED, rrtype, key), client) for name, rrtype, key, client in cases)


def test_zone_stays_in_its_views(site):
    cases = product(("view", "www", "added", "hidden"), bind_views.PARTIAL_ZONES, ("A", "TXT"), CLIENTS)
    compare((make_query(name, zone, rrtype), client) for name, zone, rrtype, client in cases)


def transferred_view(port: int, client: str, key: str | None) -> str | None:
    keyring = None if key is None else dns.tsig.Key(key, bind_views.SECRET)
    try:
        messages = list(dns.query.xfr("127.0.0.1", UNSIGNED, port=port, source=client, keyring=keyring))
    except dns.xfr.TransferError:
        return None
    (text,) = [rrset[0] for message in messages for rrset in message.answer if str(rrset.name) == "view"]
    return text.strings[0].decode()


@pytest.mark.parametrize(
    ("client", "key", "view"),
    [
        ("11.0.0.0", "inside", "internal"),
        ("10.1.0.7", "outside", "external"),
        ("10.1.0.7", None, "internal"),
        ("10.0.0.0", None, None),
        ("11.0.0.0", None, None),
    ],
)
def test_secondary_gets_its_view(site, client, key, view):
    assert [transferred_view(port, client, key) for port in (BIND_PORT, DNS_PORT)] == [view, view]


@pytest.mark.parametrize("view", VIEWS)
def test_unbound_validates_each_view(site, view, tmp_path):
    """Unbound also derives negative answers from cached NSEC records, so a wrong chain would show."""
    client = next(client for client, its_view in CLIENTS.items() if its_view == view)
    lines = [
        f"  outgoing-interface: {client}",
        RESOLVER_OPTIONS,
        '  module-config: "validator iterator"\n  aggressive-nsec: yes\n  harden-below-nxdomain: yes',
        f'  trust-anchor: "{site.dnskey}"',
        stub(SIGNED, DNS_PORT),
    ]
    kinds = Counter()
    with UnboundPeer(tmp_path, "\n".join(lines), host=site.host, port=RESOLVER_PORT).start():
        wait_until(lambda: is_serving(RESOLVER_PORT, SIGNED), "Unbound answers")
        for name, rrtype in sample(product(QUERY_NAMES, QUERY_TYPES), 100):
            expected = essence(exchange(make_query(name, SIGNED, rrtype).to_wire(), client, BIND_PORT))
            if kind_of(expected) == "referral" or (name, rrtype) == ("@", "DS"):
                continue  # The answer belongs to a child or the parent, which have no server.
            query = make_query(name, SIGNED, rrtype, flags=dns.flags.RD | dns.flags.AD)
            resolved = essence(exchange(query.to_wire(), "127.0.0.1", RESOLVER_PORT))
            assert resolved.flags & dns.flags.AD, query.question
            assert resolved.rcode == expected.rcode, query.question
            assert without_ttl(resolved.answer) == without_ttl(expected.answer), query.question
            kinds[kind_of(expected)] += 1
    print(f"\n{kinds.total()} validated responses in {view}: {dict(kinds)}")
    assert kinds.keys() == {"answer", "NODATA", "NXDOMAIN"}


def without_ttl(records) -> set:
    return {(owner, rrtype, rdata) for owner, rrtype, _, rdata in records}


# --- the migration ------------------------------------------------------------------------------


def by_name(report: dict) -> dict[str, dict]:
    return {zone["name"]: zone for zone in report["zones"]}


def test_each_view_is_compared(site):
    zones = by_name(site.report)
    methods = [
        zones[f"{UNSIGNED}{suffix}"]["comparison"]["method"] for suffix in (".", "..internal", "..lab")
    ]
    assert methods == ["transfer", "transfer", "files"]


def test_variant_holds_only_what_differs(site):
    stored = site.aspen("zone", "export", f"{UNSIGNED}..internal", "--differences").stdout
    assert "10.0.0.3" in stored
    assert "192.0.2." not in stored.replace("192.0.2.4", "").replace("192.0.2.16", "")


def test_shared_zone_has_no_variants(site):
    assert "variants" not in json.loads(site.aspen("zone", "show", "shared.test", "--json").stdout)


def test_second_run_changes_nothing(site):
    selection = scaled(("--zone", UNSIGNED), large=())
    printed = site.aspen(
        "migrate", "bind", site.folder / "named.conf", *selection, code=0 if selection else 1
    ).stdout
    assert "internal (unchanged)" in printed
    assert not re.search("created|updated|failed", printed)


def test_edited_variant_is_overwritten_only_on_request(site):
    site.aspen("record", "set", "new.staff.test..lab", "A", "10.0.0.99")
    assert "was edited" in by_name(site.migrate("staff.test", ok=False))["staff.test."]["error"]
    assert by_name(site.migrate("staff.test", replace=True))["staff.test..lab"]["result"] == "updated"


def test_network_returns_to_its_view(site):
    site.aspen("view", "set", "guest", "--network", "fd09::/16")
    site.aspen("view", "set", "lab", "--network", "10.9.0.0/16")
    failed = by_name(site.migrate("staff.test", ok=False))["staff.test."]
    assert failed["error"] == "the view lab was not moved"
    views = site.migrate()["views"]
    assert [view["name"] for view in views if view["result"] == "updated"] == ["guest", "lab"]


@pytest.fixture
def empty_site(site, tmp_path):
    """Yield the same BIND beside a new node."""
    with node_in_thread(tmp_path) as thread:
        yield dataclasses.replace(site, url=admin_url(thread.node))


def test_dry_run_creates_no_view(empty_site):
    printed = empty_site.aspen(
        "migrate", "bind", empty_site.folder / "named.conf", "--dry-run", code=1
    ).stdout
    assert "internal (created)" in printed
    assert "internal" not in empty_site.aspen("view", "list").stdout


def test_single_view_is_replaced_only_on_request(empty_site):
    empty_site.aspen("migrate", "bind", empty_site.folder / "named.conf", "--view", "internal", code=1)
    assert "--replace" in by_name(empty_site.migrate(ok=False))[f"{SIGNED}."]["error"]
    empty_site.migrate(replace=True, publish=True)  # The zones lose the query ACL of the single view.
