"""The reader of the registry follows a real store's history, so its work doesn't grow with the registry."""

from contextlib import closing

import pytest

from aspen.base import limits
from aspen.base.limits import format
from aspen.nameserver import registry_reader
from aspen.nameserver.registry_reader import RegistryReader
from aspen.state.kv.commands import KvDelete, KvSet
from aspen.state.kv.reader import LmdbKvSource
from tests.nameserver.cache_site import Site
from tests.support.dns.dns_servers import query_for

SERVICES = [b"s%d" % number for number in range(20)]
INSIDER = "127.0.0.1"


class CountingSource(LmdbKvSource):
    reads = 0

    def first_under(self, prefix, limit):
        self.reads += 1
        return super().first_under(prefix, limit)


def registration(*services: bytes, instance: bytes = b"a") -> KvSet:
    value = b'{"addresses":["192.0.2.7"]}'
    return KvSet(tuple((b"aspen/services/%b/%b" % (service, instance), value) for service in services))


@pytest.fixture
async def site(tmp_path):
    with closing(Site(tmp_path)) as site:
        site.apply(registration(*SERVICES))
        site.notify()
        yield site


@pytest.fixture
def source(site):
    return LmdbKvSource(site.store)


@pytest.fixture
def reader(site, source):
    return RegistryReader(source, lambda: site.monotonic_s)


def healthy_counts(reader: RegistryReader) -> list[int]:
    return [len(reader.instances(service).passing) for service in SERVICES]


@pytest.mark.source
async def test_only_changed_services_are_read_again(site):
    source = CountingSource(site.store)
    reader = RegistryReader(source, lambda: site.monotonic_s)
    assert healthy_counts(reader) == [1] * 20
    site.apply(registration(b"s0", instance=b"b"))
    site.apply(KvDelete((b"aspen/services/s1/a",)))
    site.apply(registration(b"s2", instance=b"a/drained"))
    site.apply(KvSet(((b"another/prefix/s3/a", b""),)))
    site.notify()
    assert healthy_counts(reader) == [2, 0, 0] + [1] * 17
    assert source.reads == 20 + 3


async def test_change_soon_after_a_read_is_not_forgotten(site, reader):
    first = reader.instances(b"s0")
    site.apply(registration(b"s0", instance=b"b"))
    site.monotonic_s += 0.1
    assert reader.instances(b"s0") is first
    site.monotonic_s += 0.11
    assert len(reader.instances(b"s0").passing) == 2


@pytest.mark.source
@pytest.mark.parametrize(
    ("module", "limit"), [(format, "KV_HISTORY_EVENTS"), (registry_reader, "SERVICE_HISTORY_CHANGES")]
)
async def test_change_is_noticed_without_its_history(site, reader, monkeypatch, module, limit):
    monkeypatch.setattr(module, limit, 3)
    healthy_counts(reader)
    unchanged = reader.instances(b"s1")
    site.apply(KvSet(tuple((b"a%d" % number, b"") for number in range(5))))
    site.apply(registration(b"s0", instance=b"b"))
    site.apply(KvSet(tuple((b"z%d" % number, b"") for number in range(5))))
    site.notify()
    assert healthy_counts(reader) == [2] + [1] * 19
    assert reader.instances(b"s1") is unchanged


async def test_history_of_another_store_is_not_followed(source):
    """A repair replaces the store, and with it values, without a new revision."""
    position, _ = source.changed_keys(None, 10)
    assert source.changed_keys(position, 10)[1] == []
    position.environment = object()
    current, keys = source.changed_keys(position, 10)
    assert (current.revision, keys) == (position.revision, None)


async def test_full_cache_evicts_single_services(reader, monkeypatch):
    monkeypatch.setattr(limits, "SERVICE_CACHE_BYTES", 25_000)
    first = [reader.instances(service) for service in SERVICES]
    assert reader.reply_bytes() == 12 * limits.SERVICE_REPLY_BYTES
    assert not any(reader.instances(b"missing%d" % number) for number in range(100))
    assert [reader.instances(service) for service in SERVICES[8:]] == first[8:]
    again = reader.instances(b"s0")
    assert again is not first[0]
    assert again.version == first[0].version, "its cached replies stay valid"


async def test_reply_cache_grows_with_the_services_in_use(site, monkeypatch):
    monkeypatch.setattr(limits, "DNS_CACHE_BYTES", 1_000)
    queries = [query_for(f"a.id.{service.decode()}.service.aspen.local") for service in SERVICES]
    assert {site.worker.ask(query, address=INSIDER) for query in queries} == {"pipeline"}
    site.apply(registration(b"s0", instance=b"b"))
    site.notify()
    assert [site.worker.ask(query, address=INSIDER) for query in queries] == ["pipeline"] + ["entry"] * 19
