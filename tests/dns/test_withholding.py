"""What a node answers while it is behind a working majority."""

import dns.asyncquery
import dns.edns
import dns.message
import dns.rcode
import pytest

from aspen.config import HttpsConfig
from tests.support.e2e.ports import free_port
from tests.support.node_handle import quiet_node
from tests.support.real_node import HOST
from tests.support.state.zone_helpers import change_records, create_zone, follow_aliases, op
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

SERVICE = "web.service.aspen.local."
INSIDER = "127.0.0.2"
RECORDS = {
    "private.test": [f"web ALIAS {SERVICE}", "static A 10.0.0.1"],
    "aspen.local": ["stored.service A 192.0.2.8"],
    "a.test": [
        f"@ ALIAS {SERVICE}",
        "@ MX 10 a.test.",
        "@ TXT hello",
        "static A 192.0.2.9",
        "static MX 10 static.a.test.",
        "to-static ALIAS static.a.test.",
        "cname CNAME a.test.",
        "chain ALIAS cname.a.test.",
        f"www ALIAS {SERVICE}",
        f"*.wild ALIAS {SERVICE}",
        "static.wild A 192.0.2.9",
        "_sip._tcp SRV 1 1 5060 x.wild.a.test.",
        "dname DNAME service.aspen.local.",
        "external ALIAS lb.example.",
        "private-cname CNAME web.private.test.",
        "private-alias ALIAS static.private.test.",
    ],
    "a.test..internal": [f"inside ALIAS {SERVICE}", "www A 10.0.0.2"],
}
WITHHELD = [
    *(f"{SERVICE} {rrtype}" for rrtype in ("A", "AAAA", "SRV", "ANY")),
    f"one.id.{SERVICE} A",
    "_web._tcp.service.aspen.local SRV",
    "new.service.aspen.local A",
    "A.tEsT A",
    "a.test ANY",
    "www.a.test AAAA",
    *(f"{name}.a.test A" for name in ("cname", "chain", "x.y.wild", "web.dname", "external")),
]
WITHHELD_OUTSIDE = ["www.a.test A", "private-alias.a.test A"]
WITHHELD_INSIDE = ["inside.a.test A", "web.private.test A", "private-cname.a.test A"]
ANSWERED = [
    *(f"a.test {rrtype}" for rrtype in ("SOA", "NS", "TXT", "SRV")),
    *(f"{name}.a.test A" for name in ("static", "to-static", "static.wild", "missing")),
    "to-static.a.test AAAA",
    "static.a.test MX",
    "cname.a.test CNAME",
    "cname.a.test TXT",
    f"{SERVICE} TXT",
    "stored.service.aspen.local A",
]


@pytest.fixture(autouse=True)
def without_detection(monkeypatch):
    """The tests decide when the node is behind."""
    monkeypatch.setattr("aspen.base.limits.LAG_POLL_MS", 3_600_000)


async def populate(node) -> None:
    await node.send("PUT", "/v1/services/web/one", {"addresses": ["192.0.2.1", "2001:db8::1"], "port": 80})
    await node.send("PUT", "/v1/views/internal", {"networks": [INSIDER]})
    for zone, records in RECORDS.items():
        if ".." not in zone:
            await create_zone(node, zone)
        changes = [op("set", *record.split(maxsplit=2)) for record in records]
        response = await change_records(node, *changes, zone=f"/v1/zones/{zone}")
        assert response.status == 200, response.json
        await follow_aliases(node)


async def ask(node, question: str, client: str = HOST, *, dnssec: bool = False) -> dns.message.Message:
    query = dns.message.make_query(*question.split(), use_edns=0, want_dnssec=dnssec, id=1)
    return await dns.asyncquery.udp(query, HOST, timeout=30, port=node.dns_address[1], source=client)


def is_withheld(reply: dns.message.Message) -> bool:
    if reply.rcode() != dns.rcode.SERVFAIL:
        return False
    assert [(option.code, option.text) for option in reply.options if option.otype == dns.edns.EDE] == [
        (14, "this node is behind its cluster")
    ]
    assert reply.answer == reply.authority == reply.additional == []
    return True


@pytest.mark.parametrize("privacy", [{"query_acl": [INSIDER]}, {"views": ["internal"]}], ids=["acl", "view"])
@pytest.mark.parametrize("dnssec", [False, True])
async def test_only_addresses_that_can_fail_over_are_withheld(tmp_path, privacy, dnssec):
    async with quiet_node(tmp_path, dns={"workers": 0}) as node:
        await populate(node)
        await node.zones.configure("private.test", **privacy)
        if dnssec:
            assert (await node.send("POST", "/v1/zones/a.test/dnssec", {})).status == 200
        questions = [*WITHHELD, *WITHHELD_OUTSIDE, *WITHHELD_INSIDE, *ANSWERED]

        async def before_and_after(question, client=HOST):
            node.node.dns.set_behind(False)
            before = await ask(node, question, client, dnssec=dnssec)
            assert not is_withheld(before), question
            node.node.dns.set_behind(True)
            return before, await ask(node, question, client, dnssec=dnssec)

        for client, also_withheld in ((HOST, WITHHELD_OUTSIDE), (INSIDER, WITHHELD_INSIDE)):
            for question in questions:
                before, after = await before_and_after(question, client)
                if question in (*WITHHELD, *also_withheld):
                    assert is_withheld(after), (client, question)
                else:
                    assert after.to_text() == before.to_text(), (client, question)
        for question in ("a.test MX", "_sip._tcp.a.test SRV"):
            before, after = await before_and_after(question)
            assert len(before.additional) == (4 if dnssec else 2)
            assert (after.answer, after.additional) == (before.answer, [])


async def test_workers_and_all_transports_withhold(tmp_path):
    https = HttpsConfig(port=free_port(), dot_port=free_port(), doq_port=free_port())
    async with quiet_node(tmp_path, dns={"workers": 1, "https_config": https}) as node:
        await populate(node)
        query = dns.message.make_query("www.a.test", "A", use_edns=0)
        for is_behind in (False, True, False):  # The first round fills the worker's cache.
            node.node.dns.set_behind(is_behind)
            await eventually(
                lambda: ask(node, f"{SERVICE} A"),
                until=lambda reply, expected=is_behind: is_withheld(reply) == expected,
            )
            doh = await node.send(
                "POST", "/dns-query", query.to_wire(), **{"Content-Type": "application/dns-message"}
            )
            replies = [
                await ask(node, "www.a.test A"),
                await dns.asyncquery.tcp(query, HOST, timeout=30, port=node.dns_address[1]),
                await dns.asyncquery.tls(query, HOST, 30, https.dot_port, verify=False),
                await dns.asyncquery.quic(query, HOST, 30, https.doq_port, verify=False),
                dns.message.from_wire(doh.body),
            ]
            assert [is_withheld(reply) for reply in replies] == [is_behind] * len(replies)
            assert (await ask(node, "static.a.test A")).answer
