"""Registered services in DNS, without a cluster: which names there are."""

from collections import Counter
from typing import Any

import dns.rcode
import pytest
from dns_zones import MemoryZones, zone_from_text

from aspen.dns.answer.cluster_records import LiveNodes, PublishedNode
from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.service_names import Instances, ServiceNames, prepared
from aspen.dns.answer.templates import Templates
from aspen.dns.server.registry_reader import RegistryReader
from aspen.dns.wire.message import A
from aspen.limits import SERVICE_ANSWERS, SERVICE_CACHE_INSTANCES
from aspen.registry import OwnedInstance, ServiceInstance, read_instances
from aspen.state.kv.reader import LmdbTexts


class Registry:
    def __init__(self) -> None:
        self.services: dict[bytes, Instances] = {}

    def instances(self, service: bytes) -> Instances:
        return self.services.get(service, Instances())

    def any(self) -> bool:
        return bool(self.services)


@pytest.fixture
def registry():
    return Registry()


@pytest.fixture
def served(serve, registry):
    served = serve()
    live = LiveNodes()
    live.replace([PublishedNode(1, bytes(range(32)), (("192.0.2.1", 7300),))])
    authored = zone_from_text("authored.", "* A 192.0.2.99")
    settings = DnsSettings(origins=("aspen.test", "authored"))
    served.view = View.build(served.records, settings, MemoryZones([authored]), live, registry=registry)
    return served


def addresses(served: Any, name: str) -> list[str]:
    return [record.address for rrset in served.ask(name, "A").answer for record in rrset]


@pytest.mark.parametrize("label", [r"x\007service", r"\007service", r"web\003foo\007service"])
def test_a_label_that_ends_like_the_name_is_another(served, registry, label):
    registry.services[b"web"] = Instances([prepared("a", ServiceInstance(("192.0.2.7",)))])
    assert served.ask(f"{label}.aspen.test.", "A").rcode() == dns.rcode.NXDOMAIN


def test_a_wildcard_has_the_names_while_there_are_no_services(served, registry):
    """As in version 0.1.0, which knew no services."""
    for name in ("service.authored.", "web.service.authored."):
        assert addresses(served, name) == ["192.0.2.99"]
    registry.services[b"web"] = Instances([prepared("a", ServiceInstance(("192.0.2.7",)))])
    assert addresses(served, "web.service.authored.") == ["192.0.2.7"]
    assert addresses(served, "service.authored.") == []
    assert addresses(served, "db.service.authored.") == []
    assert addresses(served, "else.authored.") == ["192.0.2.99"]


def test_many_instances_take_turns(served, registry):
    count = 2 * SERVICE_ANSWERS + 1
    found = [
        prepared(f"i{number:02}", ServiceInstance((f"192.0.2.{number}",), 80)) for number in range(count)
    ]
    registry.services[b"web"] = Instances(found)
    seen = Counter[str]()
    first = Counter[str]()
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
    assert served.ask("i99.id.web.service.aspen.test.", "A").rcode() == dns.rcode.NXDOMAIN


def test_without_turns_all_answers_are_alike(registry):
    """An ALIAS would change its zone with each turn."""
    found = [prepared(f"i{number:03}", ServiceInstance((f"192.0.2.{number}",))) for number in range(100)]
    registry.services[b"web"] = Instances(found)
    names, owner = ServiceNames(registry).without_turns(), b"\x03web\x07service\x00"
    node = names.node(owner, b"\x00")
    assert node is not None
    assert [rdata[3] for rdata in node[A].rdatas] == list(range(SERVICE_ANSWERS))
    assert all(names.node(owner, b"\x00") == node for _ in range(20))


def test_templates_leave_the_names_to_the_pipeline(served):
    import dns.message

    templates = Templates(served.view)
    assert templates.answer(dns.message.make_query("nope.aspen.test.", "A").to_wire()) is not None
    for name in ("service.aspen.test.", "web.service.aspen.test.", "service.authored."):
        assert templates.answer(dns.message.make_query(name, "A").to_wire()) is None


def test_keys_of_another_form_are_no_instances():
    value = b'{"addresses":["192.0.2.7"]}'
    names = ("web/a", "web/a/b", "web/" + "x" * 64, "web/A", "web/", "web", "Web/a", "web/\xe9")
    pairs = [(b"aspen/services/" + name.encode(), value) for name in names]
    assert read_instances(pairs) == [("a", OwnedInstance(("192.0.2.7",)))]


class Texts(LmdbTexts):
    """A replica that has nothing but these pairs."""

    def __init__(self, pairs: dict[bytes, bytes]) -> None:
        self.pairs = pairs

    def first_under(self, prefix: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        return [pair for pair in sorted(self.pairs.items()) if pair[0].startswith(prefix)][:limit]


def test_a_change_of_one_instance_is_one_instance_to_read():
    value = b'{"addresses":["192.0.2.7"]}'
    texts, now = Texts({b"aspen/services/web/i%03d" % number: value for number in range(200)}), [0.0]
    reader = RegistryReader(texts, lambda: now[0])
    first = reader.instances(b"web")
    now[0] += 1
    assert reader.instances(b"web") is first
    texts.pairs[b"aspen/services/web/i007"] = b'{"addresses":["192.0.2.8"],"passing":false}'
    del texts.pairs[b"aspen/services/web/i199"]
    assert reader.instances(b"web") is first, "it is read again after a while only"
    now[0] += 1
    second = reader.instances(b"web")
    assert [each.name for each in second.passing()] == [f"i{at:03}" for at in range(199) if at != 7]
    assert {id(each) for each in second.passing()} < {id(each) for each in first.passing()}


def test_a_drained_instance_has_no_records():
    key, value = b"aspen/services/web/", b'{"addresses":["192.0.2.7"]}'
    texts, now = Texts({key + name: value for name in (b"a", b"a-b", b"drained")}), [0.0]
    reader = RegistryReader(texts, lambda: now[0])
    for drained, left in ((b"a", ["a-b", "drained"]), (b"drained", ["a-b"])):
        texts.pairs[key + drained + b"/drained"] = b""
        now[0] += 1
        assert [each.name for each in reader.instances(b"web").passing()] == left
    texts.pairs.pop(key + b"a/drained")
    now[0] += 1
    assert [each.name for each in reader.instances(b"web").passing()] == ["a", "a-b"]


def test_the_instances_of_many_services_are_remembered_up_to_a_bound():
    value, services = b'{"addresses":["192.0.2.7"]}', 40
    names = (f"aspen/services/s{number % services}/i{number:05}" for number in range(services * 500))
    reader = RegistryReader(Texts({name.encode(): value for name in names}), lambda: 0.0)
    found = [reader.instances(b"s%d" % number) for number in range(services)]
    assert all(len(each.passing()) == 500 for each in found)
    kept = sum(reader.instances(b"s%d" % number) is found[number] for number in range(services - 1, -1, -1))
    assert 0 < kept <= SERVICE_CACHE_INSTANCES // 500
