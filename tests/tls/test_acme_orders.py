"""One order at a time whatever fails, renewal when the authority suggests it (RFC 9773), profiles."""

import datetime
import socket
from email.utils import format_datetime
from types import SimpleNamespace

import msgspec
import pytest
from acme_cluster import BOX, Cluster, duty, made, now_ms
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from fake_authority import FakeAuthority, fake_authority

from aspen.errors import CertificateError
from aspen.identity import ClusterSecret, ClusterSecrets, fingerprint
from aspen.limits import ACME_RETRY_MAX_MS, ACME_RETRY_MIN_MS
from aspen.tls.acme import ACCOUNT, CHALLENGE, renew_at_s
from aspen.tls.authority import certificate_id
from aspen.tls.certificates import CERTIFICATE, Box, Bundle, Certificates, SelfSigned, Shared, opened

DAY_S = 86_400


@pytest.fixture
async def authority(monkeypatch):
    monkeypatch.setattr("aspen.limits.ACME_POLL_MS", 1)
    async with fake_authority() as running:
        yield running


def served(cluster: Cluster):
    return opened(BOX, cluster.get(CERTIFICATE))


async def test_any_number_of_names(authority):
    cluster = Cluster()
    names = [f"n{i}.example" for i in range(100)]
    await duty(cluster, authority, *names).run(now_ms(), 0)
    assert served(cluster).bundle.names == tuple(names)
    assert cluster.under(CHALLENGE) == {}
    assert len(authority.orders) == 1


async def test_a_certificate_that_could_not_be_stored_is_not_ordered_again(authority):
    cluster = Cluster()
    cluster.unstorable.add(CERTIFICATE)
    first, at_ms = duty(cluster, authority, "a.example"), now_ms()
    await first.run(at_ms, 0)
    assert first.failures == 1
    await first.run(at_ms + ACME_RETRY_MIN_MS - 1, 0)
    next_leader = duty(cluster, authority, "a.example")
    await next_leader.run(at_ms + ACME_RETRY_MIN_MS - 1, 0)
    assert cluster.get(CERTIFICATE) is None
    cluster.unstorable.clear()
    await next_leader.run(at_ms + ACME_RETRY_MIN_MS, 0)
    assert served(cluster).bundle.names == ("a.example",)
    assert len(authority.orders) == 1

    # Who asks for something else isn't kept waiting.
    await duty(cluster, authority, "a.example", "b.example").run(at_ms + ACME_RETRY_MIN_MS, 0)
    assert served(cluster).bundle.names == ("a.example", "b.example")
    assert len(authority.orders) == 2


async def test_a_certificate_that_is_due_when_it_comes_is_not_ordered_all_the_time(authority):
    authority.life = datetime.timedelta(seconds=1)
    cluster, at_ms = Cluster(), now_ms() + 60_000
    leader = duty(cluster, authority, "a.example")
    for after_ms, orders in ((0, 1), (ACME_RETRY_MIN_MS - 1, 1), (ACME_RETRY_MIN_MS, 2)):
        await leader.run(at_ms + after_ms, 0)
        assert len(authority.orders) == orders
    await leader.run(at_ms + 2 * ACME_RETRY_MIN_MS, 0)
    assert len(authority.orders) == 2
    await leader.run(at_ms + 3 * ACME_RETRY_MIN_MS, 0)
    assert len(authority.orders) == 3


async def test_rfc9773_4_2_the_authority_suggests_when_to_renew(authority):
    def window(*days: int) -> tuple[datetime.datetime, datetime.datetime]:
        start, end = (datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=day) for day in days)
        return start, end

    authority.window = window(50, 51)
    cluster, at_ms = Cluster(), now_ms()
    leader = duty(cluster, authority, "a.example")
    await leader.run(at_ms, 0)
    first = served(cluster).bundle
    await leader.run(at_ms, 0)
    await leader.run(at_ms + 599_000, 0)
    assert (authority.window_asked, len(authority.orders)) == (1, 1)
    authority.window = window(-2, -1)  # it is about to be revoked
    await leader.run(at_ms + 600_000, 0)
    assert authority.window_asked == 2
    assert served(cluster).bundle != first
    replaced = certificate_id(first.chain[0])
    assert [order.get("replaces") for order in authority.orders] == [None, replaced]

    # §5: an authority that has a replacement already takes a new order.
    authority.replaced.add(str(certificate_id(served(cluster).bundle.chain[0])))
    await leader.run(at_ms + 600_000 + ACME_RETRY_MIN_MS, 0)
    assert "replaces" not in authority.orders[2]


@pytest.mark.parametrize(
    ("status", "kind"), [(429, "rateLimited"), (503, "serverInternal"), (400, "rateLimited")]
)
async def test_rfc8555_6_6_a_rate_limit_is_obeyed(authority, status, kind):
    cluster, at_ms = Cluster(), now_ms()
    wait_ms = 3 * ACME_RETRY_MIN_MS
    then = datetime.datetime.now(datetime.UTC) + datetime.timedelta(milliseconds=wait_ms)
    for after, early_ms in ((str(wait_ms // 1_000), 1), (format_datetime(then, usegmt=True), 60_000)):
        authority.limit = status, kind, {"Retry-After": after}
        authority.refused = 0
        await duty(cluster, authority, "a.example").run(at_ms, 0)
        next_leader = duty(cluster, authority, "a.example")
        await next_leader.run(at_ms + wait_ms - early_ms, 0)
        assert authority.refused == 1
        at_ms += wait_ms + 60_000
    authority.limit = None
    await next_leader.run(at_ms, 0)
    assert served(cluster).bundle.names == ("a.example",)


class Secondaries(Cluster):
    """Of the cluster's zones. They have a record once they were asked for it often enough."""

    def __init__(self, authority: FakeAuthority, asked: int) -> None:
        super().__init__()
        self.authority, self.asked = authority, asked

    async def add(self, name: str, text: str) -> None: ...

    async def remove(self, name: str, text: str) -> None: ...

    async def lacking(self, name: str, text: str) -> list[str]:
        assert not self.authority.proved, "the authority was told too early"
        self.asked -= 1
        return [] if self.asked < 0 else ["ns2.example."]


async def test_rfc8555_8_4_it_waits_until_all_name_servers_have_the_record(authority, monkeypatch, capsys):
    monkeypatch.setattr("aspen.limits.ACME_DNS_MS", 1)
    cluster = Secondaries(authority, asked=3)
    await duty(cluster, authority, "a.example", acme_challenge="dns-01").run(now_ms(), 0)
    assert served(cluster).bundle.names == ("a.example",)
    assert capsys.readouterr().out.count("ns2.example.") == 1

    authority.proved.clear()
    monkeypatch.setattr("aspen.limits.ACME_DNS_MAX_MS", 20)
    cluster = Secondaries(authority, asked=9_999)
    await duty(cluster, authority, "a.example", acme_challenge="dns-01").run(now_ms(), 0)
    assert "name servers lack the record for dns-01: ns2.example." in capsys.readouterr().out
    assert not authority.proved


async def test_profiles(authority, capsys):
    authority.profiles = {"classic": "90 days", "shortlived": "6 days"}
    cluster = Cluster()
    await duty(cluster, authority, "a.example").run(now_ms(), 0)
    await duty(cluster, authority, "a.example", acme_profile="shortlived").run(now_ms(), 0)
    assert [order.get("profile") for order in authority.orders] == [None, "shortlived"]
    await duty(cluster, authority, "a.example", acme_profile="long").run(now_ms(), 0)
    assert "no profile 'long'; its profiles: classic, shortlived" in capsys.readouterr().out
    assert served(cluster).profile == "shortlived"


async def test_what_the_first_version_stored_is_used_and_sealed_anew_while_the_cookie_is_changed(authority):
    old, new = ClusterSecret("the cookie of old"), ClusterSecret("the cookie to come")
    bundle, cluster, cookies = made(), Cluster(), ClusterSecrets(old)
    box, account = Box(cookies), ACCOUNT + fingerprint(authority.url.encode())
    stored = msgspec.msgpack.encode((authority.url, bundle.chain_pem, bundle.key_pem))
    cluster.put(CERTIFICATE, box.seal(CERTIFICATE, stored))
    cluster.put(account, box.seal(account, b"the account's key"))
    before, leader = cluster.under(""), duty(cluster, authority, box=box)
    cookies.change(old, new)  # step 1: nothing to do
    await leader.run(now_ms(), 0)
    assert cluster.under("") == before
    cookies.change(new, old)
    await leader.run(now_ms(), 0)
    cookies.change(new)  # step 3: the old one is gone, and nothing with it
    assert opened(box, cluster.get(CERTIFICATE)).bundle.chain == bundle.chain
    assert box.open(account, cluster.get(account)) == b"the account's key"
    with pytest.raises(CertificateError):
        box.open(CERTIFICATE, before[CERTIFICATE])
    assert authority.orders == []


def test_what_is_sealed_opens_under_its_cookie_and_name_only_and_else_changes_nothing(tmp_path):
    sealed, strangers = BOX.seal("a", b"secret"), Box(ClusterSecrets(ClusterSecret("another cookie")))
    assert BOX.open("a", sealed) == b"secret"
    assert sealed != BOX.seal("a", b"secret")
    assert b"secret" not in sealed
    flipped = bytes((sealed[0] ^ 1,)) + sealed[1:]
    for value in (strangers.seal("a", b"secret"), BOX.seal("b", b"secret"), flipped, b"", sealed[:20]):
        with pytest.raises(CertificateError, match="another cluster secret"):
            BOX.open("a", value)

    cluster = Cluster()
    cluster.put(CERTIFICATE, strangers.seal(CERTIFICATE, b"x"))
    certificates = Certificates(Shared(cluster, BOX, SelfSigned(tmp_path, ["localhost"])))
    cluster.put(CERTIFICATE, BOX.seal(CERTIFICATE, b"not a certificate"))
    assert not certificates.refresh()
    assert certificates.bundle.names == ("localhost",)


async def test_with_an_authority_that_is_not_there_the_wait_has_a_bound(capsys):
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        absent = SimpleNamespace(url=f"https://127.0.0.1:{deaf.getsockname()[1]}/dir")
        cluster, bundle, at_ms = Cluster(), made(), now_ms()
        failing = duty(cluster, absent)
        for expected in range(1, 12):
            await failing.run(at_ms + expected * ACME_RETRY_MAX_MS, 0)
            assert failing.failures == expected
        assert "no certificate" in capsys.readouterr().out

        stored = msgspec.msgpack.encode((absent.url, bundle.chain_pem, bundle.key_pem))
        cluster.put(CERTIFICATE, BOX.seal(CERTIFICATE, stored))
        await duty(cluster, absent).run(at_ms, 0)
        assert "the authority suggests no time" in capsys.readouterr().out
        assert served(cluster).bundle.chain == bundle.chain


@pytest.mark.parametrize(
    ("life_days", "suggested_day", "renewed_day"),
    [(90, None, 60), (45, None, 30), (6, None, 3), (90, 10, 10), (90, 62, 62), (90, 89, 63)],
)
def test_when_a_certificate_is_renewed(life_days, suggested_day, renewed_day):
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
    builder = x509.CertificateBuilder().subject_name(x509.Name([])).issuer_name(x509.Name([]))
    builder = builder.not_valid_before(now).not_valid_after(now + datetime.timedelta(days=life_days))
    certificate = builder.serial_number(1).public_key(key.public_key()).sign(key, hashes.SHA256())
    suggested_s = None if suggested_day is None else now.timestamp() + suggested_day * DAY_S
    at_s = renew_at_s(Bundle((certificate,), key), suggested_s)
    assert at_s == pytest.approx(now.timestamp() + renewed_day * DAY_S)


def test_rfc9773_a_the_id_of_a_certificate():
    pem = """-----BEGIN CERTIFICATE-----
MIIBQzCB66ADAgECAgUAh2VDITAKBggqhkjOPQQDAjAVMRMwEQYDVQQDEwpFeGFt
cGxlIENBMCIYDzAwMDEwMTAxMDAwMDAwWhgPMDAwMTAxMDEwMDAwMDBaMBYxFDAS
BgNVBAMTC2V4YW1wbGUuY29tMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEeBZu
7cbpAYNXZLbbh8rNIzuOoqOOtmxA1v7cRm//AwyMwWxyHz4zfwmBhcSrf47NUAFf
qzLQ2PPQxdTXREYEnKMjMCEwHwYDVR0jBBgwFoAUaYhba4dGQEHhs3uEe6CuLN4B
yNQwCgYIKoZIzj0EAwIDRwAwRAIge09+S5TZAlw5tgtiVvuERV6cT4mfutXIlwTb
+FYN/8oCIClDsqBklhB9KAelFiYt9+6FDj3z4KGVelYM5MdsO3pK
-----END CERTIFICATE-----"""
    certificate = x509.load_pem_x509_certificate(pem.encode())
    assert certificate_id(certificate) == "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"
