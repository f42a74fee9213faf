"""DNS names of registered services, tested without a cluster."""

import json
from collections import Counter
from ipaddress import ip_address
from typing import Any

import dns.flags
import dns.message
import dns.rcode
import pytest

from aspen.base.limits import (
    DNS_UDP_EDNS_BYTES,
    DNS_UDP_LARGE_BURST,
    DNS_UDP_LARGE_BYTES,
    SERVICE_INSTANCES,
)
from aspen.operations.registry import is_label
from tests.support.dns.dns_servers import Pairs, Served, Worker, query_for
from tests.support.dns.dns_zones import zone_from_text

WEB = b"aspen/services/web/"
EVERY_FORM = [
    ("web.service.aspen.test.", "A"),
    ("web.service.aspen.test.", "AAAA"),
    ("web.service.aspen.test.", "SRV"),
    ("blue.web.service.aspen.test.", "A"),
    ("blue.web.service.aspen.test.", "SRV"),
    ("_web._tcp.service.aspen.test.", "SRV"),
]
INSTANCE = b'{"addresses":["192.0.2.7"]}'


class Replica(Pairs):
    def register(self, count: int) -> None:
        for n in range(count):
            self.pairs[WEB + b"i%03d" % n] = (
                b'{"addresses":["192.0.2.%d","2001:db8::%d"],"port":80,"tags":["blue"]}' % (n, n)
            )
        self.now_s += 1


@pytest.fixture
def replica():
    return Replica()


@pytest.fixture
def served(replica):
    zones = [zone_from_text("authored.", "* A 192.0.2.99")]
    members = [(1, bytes(32), (("192.0.2.1", 7300),))]
    return Served("", zones, members, replica, origins=("aspen.test", "authored"))


def addresses(served: Any, name: str) -> list[str]:
    return [record.address for rrset in served.ask(name, "A").answer for record in rrset]


def test_wildcard_applies_until_a_service_is_registered(served, replica):
    """This preserves the behaviour of version 0.1.0, which had no services."""
    names = [f"{name}.authored." for name in ("service", "web.service", "db.service", "else")]
    assert [addresses(served, name) for name in names] == 4 * [["192.0.2.99"]]
    replica.register(1)
    assert [addresses(served, name) for name in names] == [[], ["192.0.2.0"], [], ["192.0.2.99"]]


def test_service_label_matches_exactly_and_is_not_taken_for_a_missing_name(served, replica):
    worker = Worker(served)
    for name in ("missing.aspen.test.", "web.missing.aspen.test.", "missing.authored."):
        worker.ask(query_for(name))
        assert worker.skips_pipeline(query_for(name.replace("missing", "unknown")))
        assert not worker.skips_pipeline(query_for(name.replace("missing", "service")))
    replica.register(1)
    for label in (r"x\007service", r"\007service", r"web\003foo\007service", "i99.id.web.service"):
        assert served.ask(f"{label}.aspen.test.", "A").rcode() == dns.rcode.NXDOMAIN


def add_instance(replica: Replica, path: str, port: int, *tags: str, passing: bool = True) -> None:
    instance = {"addresses": [f"192.0.2.{port}"], "port": port, "tags": tags, "passing": passing}
    replica.pairs[b"aspen/services/" + path.encode()] = json.dumps(instance).encode()
    replica.now_s += 1


def ports(served: Any, name: str) -> list[int] | None:
    """Return the ports at a name below `service.aspen.test`, or None if it doesn't exist."""
    reply = served.ask(f"{name}.service.aspen.test.", "SRV")
    if reply.rcode() == dns.rcode.NXDOMAIN:
        return None
    return sorted(record.port for rrset in reply.answer for record in rrset)


def test_a_protocol_selects_a_tag_that_some_instance_has(served, replica):
    names = ("_sip._udp", "_sip._tcp", "_sip._blue", "_blue", "_sip._", "sip._udp")
    add_instance(replica, "sip/a", 1)
    assert [ports(served, name) for name in names] == [[1], [1], None, [], None, None]
    add_instance(replica, "sip/b", 2, "udp", "blue")
    assert [ports(served, name) for name in names[:3]] == [[2], [1, 2], [2]]
    add_instance(replica, "sip/a", 1, "tcp")
    add_instance(replica, "sip/b", 2, "udp", "blue", passing=False)
    assert [ports(served, name) for name in names[:3]] == [[], [1], []]


def test_a_tag_may_have_several_labels_but_is_never_a_wildcard(served, replica):
    add_instance(replica, "my_db/a", 1, "v1.2", "Env=Prod", "*")
    add_instance(replica, "my_db/b", 2)
    names = ("My_DB", "V1.2.my_db", "2.my_db", "env=prod.my_db", "v1.my_db", "x.v1.2.my_db")
    assert [ports(served, name) for name in names] == [[1, 2], [1], [], [1], None, None]


def test_every_id_has_a_target_of_its_own_that_is_a_host_name(served, replica):
    ids = ("web-1", "web:1", "web.1", "web_1", "_", "_task-" + 90 * "a" + "-1", "_task-" + 90 * "a" + "-2")
    for port, instance_id in enumerate(ids, 1):
        add_instance(replica, f"web/{instance_id}", port)
    [rrset] = served.ask("web.service.aspen.test.", "SRV", tcp=True).answer
    assert len(rrset) == len(ids)
    for record in rrset:
        assert is_label(record.target.labels[0].decode())
        assert addresses(served, record.target.to_text()) == [f"192.0.2.{record.port}"]


@pytest.mark.parametrize("origins", [("consul", "dc1.consul"), ("dc1.consul", "consul")])
def test_a_datacenter_is_another_origin(replica, origins):
    served = Served(store=replica, origins=origins)
    replica.register(1)
    for name, expected in (("consul", ["192.0.2.0"]), ("dc1.consul", ["192.0.2.0"]), ("dc2.consul", [])):
        assert addresses(served, f"blue.web.service.{name}.") == expected


@pytest.mark.parametrize("count", [2, 20])
def test_each_instance_comes_first_equally_often(served, replica, count):
    replica.register(count)
    first = Counter()
    for _ in range(20 * count):
        first.update(addresses(served, "web.service.aspen.test.")[:1])
        served.ask_wire(query_for("web.service.aspen.test.", "AAAA"))  # as clients do
    assert len(first) == count
    assert max(first.values()) < 1.5 * min(first.values())


@pytest.mark.parametrize(("name", "rrtype"), EVERY_FORM)
def test_tcp_answer_has_every_instance(served, replica, name, rrtype):
    replica.register(200)
    reply = served.ask(name, rrtype, tcp=True)
    assert len(reply.answer[0]) == 200
    assert dns.flags.TC not in reply.flags


def test_srv_answer_has_the_address_of_every_target(served, replica):
    replica.register(200)
    reply = served.ask("_web._tcp.service.aspen.test.", "SRV", tcp=True)
    found = {rrset.name.to_text(): rrset[0].address for rrset in reply.additional if rrset.rdtype == 1}
    assert found == {f"i{n:03}.id.web.service.aspen.test.": f"192.0.2.{n}" for n in range(200)}


@pytest.mark.parametrize(("name", "rrtype"), EVERY_FORM)
@pytest.mark.parametrize(("payload", "limit"), [(None, 512), (8_192, DNS_UDP_EDNS_BYTES)])
def test_udp_answer_is_full_and_truncated(served, replica, name, rrtype, payload, limit):
    replica.register(200)
    wire = served.ask_wire(query_for(name, rrtype, payload=payload))
    reply = dns.message.from_wire(wire)
    record_bytes = 12 + len(reply.answer[0][0].to_wire())
    assert limit - record_bytes < len(wire) <= limit
    assert dns.flags.TC in reply.flags


def test_udp_answer_that_fits_is_not_truncated(served, replica):
    replica.register(70)
    reply = served.ask("web.service.aspen.test.", "A", payload=DNS_UDP_EDNS_BYTES)
    assert len(reply.answer[0]) == 70
    assert dns.flags.TC not in reply.flags


def test_truncated_answers_soon_cover_every_instance(served, replica):
    replica.register(200)
    replies = [served.ask("_web._tcp.service.aspen.test.", "SRV", payload=1_232) for _ in range(15)]
    assert len({record for reply in replies for record in reply.answer[0]}) == 200


def ask_for_srv(worker: Worker, client: str = "10.0.0.1", payload: int = 8_192) -> bytes:
    query = query_for("_web._tcp.service.aspen.test.", "SRV", payload=payload)
    return worker.ask_wire(query, ip_address(client).packed)


@pytest.mark.parametrize(("count", "is_truncated"), [(25, False), (160, False), (163, True), (250, True)])
def test_large_udp_answer_has_every_instance(served, replica, count, is_truncated):
    replica.register(count)
    wire = ask_for_srv(Worker(served))
    reply = dns.message.from_wire(wire)
    assert len(reply.answer[0]) == count
    assert (dns.flags.TC in reply.flags) == is_truncated
    # Only a truncated reply has compressed targets.
    assert wire.count(b"\x02id\x03web\x07service\x05aspen\x04test\x00") == (0 if is_truncated else count)


def test_large_udp_answer_has_a_stable_subset(served, replica):
    replica.pairs = {WEB + b"i%03d" % n: b'{"addresses":["192.0.2.7"],"port":80}' for n in range(500)}
    worker = Worker(served)
    first, second = (ask_for_srv(worker, payload=65_535) for _ in range(2))
    assert first[2:] == second[2:]
    assert DNS_UDP_LARGE_BYTES - 50 < len(first) <= DNS_UDP_LARGE_BYTES


@pytest.mark.parametrize(
    ("client", "payload", "is_large"),
    [
        ("fd00::1", 8_192, True),
        ("10.0.0.1", 4_096, False),
        ("192.0.2.1", 8_192, False),
        ("2001:db8::1", 8_192, False),
    ],
)
def test_large_udp_answer_needs_a_private_client_that_asks_for_it(served, replica, client, payload, is_large):
    replica.register(200)
    worker = Worker(served)
    ask_for_srv(worker)  # This reply must not be cached for the next client.
    assert (len(ask_for_srv(worker, client, payload)) > DNS_UDP_EDNS_BYTES) == is_large


def test_large_udp_answers_are_rate_limited(served, replica):
    replica.register(30)
    worker = Worker(served)
    sizes = [len(ask_for_srv(worker)) for _ in range(DNS_UDP_LARGE_BURST + 1)]
    assert min(sizes[:-1]) > DNS_UDP_EDNS_BYTES >= sizes[-1]
    assert len(ask_for_srv(worker, "10.0.0.2")) > DNS_UDP_EDNS_BYTES


def test_service_beyond_one_tcp_message_has_its_first_instances(served, replica):
    ids = [b"%063d" % number for number in range(SERVICE_INSTANCES)]
    replica.pairs = {WEB + name: b'{"addresses":["192.0.2.7"],"port":80}' for name in ids}
    reply = served.ask("web.service.aspen.test.", "SRV", tcp=True)
    listed = sorted(record.target.labels[0] for record in reply.answer[0])
    assert len(listed) > 500
    assert listed == ids[: len(listed)]
    assert dns.flags.TC not in reply.flags


def test_malformed_keys_are_not_instances(served, replica):
    names = ("web/a", "web/a/b", "web/" + "x" * 201, "web/A", "web/", "web", "Web/a", "web/\xe9")
    replica.pairs = {b"aspen/services/" + name.encode(): INSTANCE for name in names} | {WEB + b"b": b"{}"}
    assert [each.label for each in replica.services.instances(b"web").passing] == [b"a"]
    assert not replica.services.instances(b"Web").passing
    assert addresses(served, "web.service.aspen.test.") == ["192.0.2.7"]


def test_only_changed_instances_are_parsed_again(replica):
    replica.register(10)
    first = replica.services.instances(b"web")
    replica.now_s += 1
    assert replica.services.instances(b"web") is first
    replica.pairs |= {WEB + b"i007": b'{"addresses":["192.0.2.8"],"passing":false}', WEB + b"odd": b"no json"}
    del replica.pairs[WEB + b"i009"]
    assert replica.services.instances(b"web") is first, "the result is cached briefly"
    replica.now_s += 1
    second = replica.services.instances(b"web")
    assert [each.label for each in second.passing] == [b"i%03d" % at for at in range(9) if at != 7]
    assert {id(each) for each in second.passing} < {id(each) for each in first.passing}


def test_a_drained_instance_has_no_records(replica):
    names = ["a", "a-b", "drained"]
    for drained in ([], ["a"], ["a", "drained"], ["drained"]):
        replica.pairs = {WEB + name.encode(): INSTANCE for name in names}
        replica.pairs |= {WEB + f"{name}/drained".encode(): b"" for name in drained}
        replica.now_s += 1
        passing = replica.services.instances(b"web").passing
        assert [each.label.decode() for each in passing] == [name for name in names if name not in drained]
