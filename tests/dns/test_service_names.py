"""DNS names of registered services, tested without a cluster."""

from collections import Counter
from typing import Any

import dns.rcode
import pytest

from aspen.limits import SERVICE_ANSWERS, SERVICE_CACHE_INSTANCES
from tests.support.dns.dns_servers import Pairs, Served, Worker, query_for
from tests.support.dns.dns_zones import zone_from_text

WEB = b"aspen/services/web/"
INSTANCE = b'{"addresses":["192.0.2.7"]}'


class Replica(Pairs):
    def register(self, count: int) -> None:
        for n in range(count):
            self.pairs[WEB + b"i%03d" % n] = b'{"addresses":["192.0.2.%d"],"port":80}' % n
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


def test_service_label_matches_exactly_and_bypasses_templates(served, replica):
    worker = Worker(served)
    for name in ("nope.aspen.test.", "service.aspen.test.", "web.service.aspen.test.", "service.authored."):
        assert (worker.rcode_by_template(query_for(name)) is None) == ("service" in name)
    replica.register(1)
    for label in (r"x\007service", r"\007service", r"web\003foo\007service", "i99.id.web.service"):
        assert served.ask(f"{label}.aspen.test.", "A").rcode() == dns.rcode.NXDOMAIN


def test_answers_rotate_over_instances(served, replica):
    replica.register(count := 2 * SERVICE_ANSWERS + 1)
    seen = Counter()
    first = Counter()
    for _ in range(1_000):
        answered = addresses(served, "web.service.aspen.test.")
        assert SERVICE_ANSWERS - 7 <= len(answered) <= SERVICE_ANSWERS
        seen.update(answered)
        first.update(answered[:1])
        served.ask("web.service.aspen.test.", "AAAA")  # as clients do
    assert len(seen) == len(first) == count
    assert max(seen.values()) < 1.3 * min(seen.values())
    assert max(first.values()) < 4 * min(first.values())
    reply = served.ask("web.service.aspen.test.", "SRV", use_edns=0, payload=1232)
    for record in reply.answer[0]:
        number = int(record.target.labels[0][1:])
        assert addresses(served, record.target.to_text()) == [f"192.0.2.{number}"]


def test_alias_lookups_do_not_rotate(replica):
    """Otherwise an ALIAS would change its zone on every lookup."""
    replica.register(100)
    first = [bytes((192, 0, 2, number)) for number in range(SERVICE_ANSWERS)]
    assert replica.resolve_as_alias("web.service.", 20) == [first] * 20


def test_malformed_keys_are_not_instances(served, replica):
    names = ("web/a", "web/a/b", "web/" + "x" * 64, "web/A", "web/", "web", "Web/a", "web/\xe9")
    replica.pairs = {b"aspen/services/" + name.encode(): INSTANCE for name in names} | {WEB + b"b": b"{}"}
    assert [each.name for each in replica.services.instances(b"web").passing] == ["a"]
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
    assert [each.name for each in second.passing] == [f"i{at:03}" for at in range(9) if at != 7]
    assert {id(each) for each in second.passing} < {id(each) for each in first.passing}


def test_a_drained_instance_has_no_records(replica):
    names = ["a", "a-b", "drained"]
    for drained in ([], ["a"], ["a", "drained"], ["drained"]):
        replica.pairs = {WEB + name.encode(): INSTANCE for name in names}
        replica.pairs |= {WEB + f"{name}/drained".encode(): b"" for name in drained}
        replica.now_s += 1
        passing = replica.services.instances(b"web").passing
        assert [each.name for each in passing] == [name for name in names if name not in drained]


def test_instance_cache_is_bounded(replica):
    services = [b"s%d" % number for number in range(SERVICE_CACHE_INSTANCES // 500 + 1)]
    replica.pairs = {b"aspen/services/%b/i%d" % (name, n): INSTANCE for name in services for n in range(500)}
    results = [replica.services.instances(name) for name in services]
    assert {len(each.passing) for each in results} == {500}
    assert [replica.services.instances(services[at]) is results[at] for at in (-1, -2)] == [True, False]
