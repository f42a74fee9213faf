"""ACME ordering: backoff after failures, renewal information (RFC 9773) and profiles."""

import datetime
import socket
import time
from email.utils import format_datetime
from types import SimpleNamespace

import msgspec
import pytest
from structlog.testing import capture_logs

from aspen.base.limits import ACME_RETRY_MIN_MS
from aspen.config import HttpsConfig
from aspen.errors import CertificateError
from aspen.identity import ClusterSecret, fingerprint
from aspen.transport.tls.acme import ACME_RESUMPTIONS, ACME_RETRY_MAX_MS
from aspen.transport.tls.order_conditions import (
    ACME_CACHED_DENIAL_MS,
    ACME_EARLY_RETRY_MAX_MS,
    ACME_POSTPONE_MS,
)
from tests.support.tls.acme_cluster import (
    ACCOUNT,
    CERTIFICATE,
    CHALLENGE,
    Cluster,
    acme_task,
    conditions,
    make_bundle,
    now_ms,
)
from tests.transport.tls.fake_authority import KEY_ID, FakeAuthority, fake_authority

pytestmark = pytest.mark.thorough


@pytest.fixture
async def authority(monkeypatch):
    monkeypatch.setattr("aspen.transport.tls.acme.ACME_POLL_MS", 1)
    async with fake_authority() as running:
        yield running


def window(*days: int) -> tuple[datetime.datetime, ...]:
    return tuple(datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=day) for day in days)


async def test_one_order_covers_many_names(authority):
    cluster = Cluster()
    names = [f"n{i}.example" for i in range(100)]
    await acme_task(cluster, authority, *names).run(now_ms(), 0)
    assert cluster.served.bundle.names == tuple(names)
    assert cluster.under(CHALLENGE) == {}
    assert len(authority.orders) == 1


async def test_a_certificate_that_could_not_be_stored_is_not_ordered_again(authority):
    cluster = Cluster()
    cluster.unstorable.add(CERTIFICATE)
    first = acme_task(cluster, authority, "a.example")
    at_ms = now_ms()
    await first.run(at_ms, 0)
    assert first.failures == 1
    await first.run(at_ms + ACME_RETRY_MIN_MS - 1, 0)
    next_leader = acme_task(cluster, authority, "a.example")
    await next_leader.run(at_ms + ACME_RETRY_MIN_MS - 1, 0)
    assert cluster.get(CERTIFICATE) is None
    cluster.unstorable.clear()
    await next_leader.run(at_ms + ACME_RETRY_MIN_MS, 0)
    assert cluster.served.bundle.names == ("a.example",)
    assert len(authority.orders) == 1

    # An order for different names is not subject to the backoff.
    await acme_task(cluster, authority, "a.example", "b.example").run(at_ms + ACME_RETRY_MIN_MS, 0)
    assert cluster.served.bundle.names == ("a.example", "b.example")
    assert len(authority.orders) == 2


async def test_certificate_due_on_arrival_is_reordered_with_backoff(authority):
    authority.life = datetime.timedelta(seconds=1)
    cluster = Cluster()
    at_ms = now_ms() + 60_000
    leader = acme_task(cluster, authority, "a.example")
    for after_ms, orders in ((0, 1), (ACME_RETRY_MIN_MS - 1, 1), (ACME_RETRY_MIN_MS, 2)):
        await leader.run(at_ms + after_ms, 0)
        assert len(authority.orders) == orders
    await leader.run(at_ms + 2 * ACME_RETRY_MIN_MS, 0)
    assert len(authority.orders) == 2
    await leader.run(at_ms + 3 * ACME_RETRY_MIN_MS, 0)
    assert len(authority.orders) == 3


@pytest.mark.parametrize("refusal", [409, 404, 500])
async def test_rfc9773_4_2_ca_suggests_when_to_renew(authority, refusal):
    authority.window = window(50, 51)
    cluster = Cluster()
    at_ms = now_ms()
    leader = acme_task(cluster, authority, "a.example")
    await leader.run(at_ms, 0)
    first = cluster.served.bundle
    await leader.run(at_ms, 0)
    await leader.run(at_ms + 599_000, 0)
    assert (authority.renewal_info_requests, len(authority.orders)) == (1, 1)
    authority.window = window(-2, -1)  # As when the certificate is about to be revoked.
    await leader.run(at_ms + 600_000, 0)
    assert authority.renewal_info_requests == 2
    assert cluster.served.bundle != first
    assert [order.get("replaces") for order in authority.orders] == [None, f"{KEY_ID}.AIdlQyE"]

    # §5: if the certificate is unknown or already replaced, the order is retried without `replaces`.
    authority.replaced_status = refusal
    authority.replaced.add(f"{KEY_ID}.AIdlQyI")
    await leader.run(at_ms + 600_000 + ACME_RETRY_MIN_MS, 0)
    assert "replaces" not in authority.orders[2]


@pytest.mark.parametrize("limit", [(429, "rateLimited"), (503, "serverInternal"), (400, "rateLimited")])
async def test_rfc8555_6_6_a_rate_limit_is_obeyed(authority, limit):
    cluster = Cluster()
    at_ms = now_ms()
    wait_ms = 3 * ACME_RETRY_MIN_MS
    retry_at = datetime.datetime.now(datetime.UTC) + datetime.timedelta(milliseconds=wait_ms)
    for after, early_ms in ((str(wait_ms // 1_000), 1), (format_datetime(retry_at, usegmt=True), 60_000)):
        authority.limit = *limit, {"Retry-After": after}
        authority.refused = 0
        await acme_task(cluster, authority, "a.example").run(at_ms, 0)
        next_leader = acme_task(cluster, authority, "a.example")
        await next_leader.run(at_ms + wait_ms - early_ms, 0)
        assert authority.refused == 1
        at_ms += wait_ms + 60_000
    authority.limit = None
    await next_leader.run(at_ms, 0)
    assert cluster.served.bundle.names == ("a.example",)


@pytest.mark.parametrize("fault", ["503", "500", "drop"])
@pytest.mark.parametrize(
    "kind",
    [
        "directory",
        "nonce",
        "account",
        "new",
        "order",
        "authorization",
        "challenge",
        "finalize",
        "certificate",
    ],
)
async def test_one_passing_error_is_retried_within_the_order(authority, kind, fault):
    authority.faults[kind] = [fault]
    cluster = Cluster()
    leader = acme_task(cluster, authority, "a.example")
    await leader.run(now_ms(), 0)
    assert (authority.faults[kind], leader.failures, cluster.served.bundle.names) == ([], 0, ("a.example",))
    # Only the lost response to a new order leaves that order behind.
    assert len(authority.orders) == (2 if (kind, fault) == ("new", "drop") else 1)


@pytest.mark.parametrize(("kind", "fault", "least_s"), [("new", "503 1", 1), ("order", "404", 0)])
async def test_short_retry_after_and_lagging_replica_cost_no_order(authority, kind, fault, least_s):
    authority.faults[kind] = [fault]
    leader = acme_task(Cluster(), authority, "a.example")
    started_s = time.monotonic()
    await leader.run(now_ms(), 0)
    assert time.monotonic() - started_s >= 0.9 * least_s
    assert (authority.faults[kind], leader.failures, len(authority.orders)) == ([], 0, 1)


@pytest.mark.parametrize(("fault", "requests"), [("502", 1 + ACME_RESUMPTIONS), ("429", 1), ("403", 1)])
async def test_lasting_error_fails_the_order(authority, fault, requests):
    authority.faults["new"] = 10 * [fault]
    leader = acme_task(Cluster(), authority, "a.example")
    await leader.run(now_ms(), 0)
    assert (leader.failures, len(authority.faults["new"])) == (1, 10 - requests)


async def test_refused_connection_is_retried():
    with socket.socket() as closed_port, capture_logs() as logs:
        closed_port.bind(("127.0.0.1", 0))
        authority = SimpleNamespace(url=f"http://127.0.0.1:{closed_port.getsockname()[1]}/")
        await acme_task(Cluster(), authority, "a.example").run(now_ms(), 0)
    assert [entry["event"] for entry in logs].count("acme_request_failed") == ACME_RESUMPTIONS


class Secondaries(Cluster):
    """A cluster whose secondaries serve the challenge record only after `polls` polls."""

    def __init__(self, authority: FakeAuthority, polls: int) -> None:
        super().__init__()
        self.authority = authority
        self.polls = polls

    async def add(self, name: str, text: str) -> None: ...

    async def remove(self, name: str, text: str) -> None: ...

    async def servers_without_record(self, name: str, text: str) -> list[str]:
        assert not self.authority.validated, "validation was requested too early"
        self.polls -= 1
        return [] if self.polls < 0 else ["ns2.example."]


async def test_rfc8555_8_4_validation_waits_for_all_name_servers(authority, monkeypatch, capsys):
    monkeypatch.setattr("aspen.transport.tls.acme.ACME_DNS_MS", 1)
    cluster = Secondaries(authority, polls=3)
    await acme_task(cluster, authority, "a.example", acme_challenge="dns-01").run(now_ms(), 0)
    assert cluster.served.bundle.names == ("a.example",)
    assert capsys.readouterr().out.count("ns2.example.") == 1

    authority.validated.clear()
    monkeypatch.setattr("aspen.transport.tls.acme.ACME_DNS_MAX_MS", 20)
    cluster = Secondaries(authority, polls=9_999)
    await acme_task(cluster, authority, "a.example", acme_challenge="dns-01").run(now_ms(), 0)
    assert "name servers lack the record for dns-01: ns2.example." in capsys.readouterr().out
    assert not authority.validated


async def test_profiles(authority, capsys):
    authority.profiles = {"classic": "90 days", "shortlived": "6 days"}
    cluster = Cluster()
    await acme_task(cluster, authority, "a.example").run(now_ms(), 0)
    await acme_task(cluster, authority, "a.example", acme_profile="shortlived").run(now_ms(), 0)
    assert [order.get("profile") for order in authority.orders] == [None, "shortlived"]
    await acme_task(cluster, authority, "a.example", acme_profile="long").run(now_ms(), 0)
    assert "no profile 'long'; its profiles: classic, shortlived" in capsys.readouterr().out
    assert cluster.served.profile == "shortlived"


async def test_legacy_settings_are_reencrypted_during_secret_rotation(authority):
    old = ClusterSecret("the cookie of old")
    new = ClusterSecret("the cookie to come")
    bundle = make_bundle()
    cluster = Cluster("the cookie of old")
    cookies = cluster.cookies
    account = ACCOUNT + fingerprint(authority.url.encode())
    stored = msgspec.msgpack.encode((authority.url, bundle.chain_pem, bundle.key_pem))
    cluster.put(CERTIFICATE, cluster.seal(CERTIFICATE, stored))
    cluster.put(account, cluster.seal(account, b"the account's key"))
    before = cluster.under("")
    leader = acme_task(cluster, authority)
    cookies.change(old, new)  # Step 1: nothing is re-encrypted yet.
    await leader.run(now_ms(), 0)
    assert cluster.under("") == before
    cookies.change(new, old)
    await leader.run(now_ms(), 0)
    cookies.change(new)  # Step 3: retiring the old secret loses no data.
    assert cluster.served.bundle.chain == bundle.chain
    assert cluster.unseal(account, cluster.get(account)) == b"the account's key"
    with pytest.raises(CertificateError):
        cluster.unseal(CERTIFICATE, before[CERTIFICATE])
    assert authority.orders == []


def test_sealed_value_is_bound_to_its_secret_and_name():
    cluster = Cluster()
    other_cluster = Cluster("another cookie")
    sealed = cluster.seal("a", b"secret")
    assert cluster.unseal("a", sealed) == b"secret"
    assert sealed != cluster.seal("a", b"secret")
    assert b"secret" not in sealed
    flipped = bytes((sealed[0] ^ 1,)) + sealed[1:]
    for value in (
        other_cluster.seal("a", b"secret"),
        cluster.seal("b", b"secret"),
        flipped,
        b"",
        sealed[:20],
    ):
        with pytest.raises(CertificateError, match="another cluster secret"):
            cluster.unseal("a", value)


async def test_backoff_is_capped_when_the_ca_is_unreachable(capsys):
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        absent = SimpleNamespace(url=f"https://127.0.0.1:{closed_port.getsockname()[1]}/dir")
        cluster = Cluster()
        bundle = make_bundle()
        at_ms = now_ms()
        failing = acme_task(cluster, absent)
        for expected in range(1, 12):
            await failing.run(at_ms + expected * ACME_RETRY_MAX_MS, 0)
            assert failing.failures == expected
        assert "acme_order_failed" in capsys.readouterr().out

        stored = msgspec.msgpack.encode((absent.url, bundle.chain_pem, bundle.key_pem))
        cluster.put(CERTIFICATE, cluster.seal(CERTIFICATE, stored))
        await acme_task(cluster, absent).run(at_ms, 0)
        assert "acme_renewal_info_unavailable" in capsys.readouterr().out
        assert cluster.served.bundle.chain == bundle.chain


@pytest.mark.parametrize(
    ("life_days", "suggested_day", "renewed_day"),
    [(90, None, 60), (45, None, 30), (6, None, 3), (90, 10, 10), (90, 62, 62), (90, 89, 63)],
)
async def test_renewal_time(authority, life_days, suggested_day, renewed_day):
    authority.life = datetime.timedelta(days=life_days)
    authority.window = suggested_day and window(suggested_day, suggested_day)
    leader = acme_task(Cluster(), authority, "a.example")
    start_ms = now_ms()
    await leader.run(start_ms, 0)
    for at_ms, orders in ((start_ms - 60_000, 1), (now_ms() + 60_000, 2)):
        await leader.run(at_ms + renewed_day * 86_400_000, 0)
        assert len(authority.orders) == orders


MONTH_MS = 30 * 86_400_000


async def test_failure_is_visible_until_an_order_succeeds(authority):
    cluster = Cluster()
    leader = acme_task(cluster, authority, "a.example")
    follower = acme_task(cluster, authority, "a.example")
    authority.limit = 403, "unauthorized", {}
    await leader.run(now_ms(), 0)
    assert follower.last_order_failed
    authority.limit = None
    await leader.run(now_ms() + ACME_RETRY_MIN_MS, 0)
    assert not follower.last_order_failed


async def test_failure_is_forgotten_when_the_clock_is_corrected(authority):
    leader = acme_task(Cluster(), authority, "a.example")
    await leader.run(now_ms(), 0)
    authority.limit = 403, "unauthorized", {}
    await leader.run(now_ms() + 12 * MONTH_MS, 0)
    assert leader.last_order_failed
    await leader.run(now_ms(), 0)
    assert not leader.last_order_failed


async def test_renewal_information_is_refreshed_when_the_clock_is_corrected(authority):
    authority.window = window(50, 51)
    leader = acme_task(Cluster(), authority, "a.example")
    await leader.run(now_ms() - ACME_RETRY_MIN_MS, 0)
    await leader.run(now_ms() + MONTH_MS, 0)
    authority.window = window(-2, -1)
    await leader.run(now_ms(), 0)
    assert len(authority.orders) == 2


async def test_backoff_ends_by_the_monotonic_clock(turn_clock, authority):
    authority.limit = 403, "unauthorized", {}
    leader = acme_task(Cluster(), authority, "a.example")
    wall_ms = now_ms()
    await leader.run(wall_ms, 0)
    await leader.run(wall_ms, 0)
    turn_clock(ACME_RETRY_MIN_MS / 1_000)
    await leader.run(wall_ms, 0)
    assert leader.failures == 2


async def test_certificate_covers_the_names_of_all_members(authority):
    cluster = Cluster()
    other = HttpsConfig(cert_mode="acme", domains=["b.example"], acme_directory=authority.url)
    await acme_task(cluster, authority, "a.example", others=[other]).run(now_ms(), 0)
    assert cluster.served.bundle.names == ("a.example", "b.example")


async def test_one_member_does_not_change_the_ca(authority):
    cluster = Cluster()
    await acme_task(cluster, authority, "a.example").run(now_ms(), 0)
    other = HttpsConfig(cert_mode="acme", domains=["a.example"], acme_directory=authority.url)
    async with fake_authority() as second:
        await acme_task(cluster, second, "a.example", others=[other]).run(now_ms(), 0)
    assert cluster.served.authority == authority.url


async def test_staging_ca_loses_to_any_other(authority, monkeypatch):
    cluster = Cluster()
    other = HttpsConfig(cert_mode="acme", domains=["a.example"], acme_directory=authority.url)
    async with fake_authority() as staging:
        monkeypatch.setattr("aspen.transport.tls.order_selection._STAGING_URL", staging.url)
        await acme_task(cluster, staging, "a.example", others=[other]).run(now_ms(), 0)
    assert cluster.served.authority == authority.url


@pytest.mark.parametrize(
    ("served", "resolved", "is_postponed"),
    [
        ("", "", True),
        ("", None, True),
        ("203.0.10.1", None, False),
        ("203.0.10.1", "203.0.10.2", True),
        ("203.0.10.1", "203.0.10.1 203.0.10.2", False),
        ("203.0.10.1", "", False),
        ("", "203.0.10.2", False),
        ("10.0.0.1", "203.0.10.2", False),
    ],
)
async def test_hopeless_order_is_postponed_but_not_forever(
    turn_clock, authority, served, resolved, is_postponed
):
    cluster = Cluster()
    cluster.conditions = conditions(served, resolved)
    leader = acme_task(cluster, authority, "a.example")
    await leader.run(now_ms(), 0)
    assert leader.orders == (0 if is_postponed else 1)
    turn_clock(ACME_POSTPONE_MS / 1_000)
    await leader.run(now_ms(), 0)
    assert leader.orders == 1


@pytest.mark.parametrize(
    ("refusal", "retries"),
    [((403, "unauthorized", {}), 1), ((429, "rateLimited", {"Retry-After": "900"}), 0)],
)
async def test_new_address_ends_the_backoff_but_not_a_rate_limit(authority, refusal, retries):
    authority.limit = refusal
    cluster = Cluster()
    leader = acme_task(cluster, authority, "a.example")
    for changes in range(4):
        cluster.conditions = conditions(f"192.0.2.{changes}")
        await leader.run(now_ms(), 0)
        await leader.run(now_ms(), 0)
        assert leader.orders == 1 + min(changes, retries)


async def test_order_waits_briefly_for_a_cached_denial_whose_end_allows_a_retry(turn_clock, authority):
    authority.limit = (403, "unauthorized", {})
    cluster = Cluster()
    leader = acme_task(cluster, authority, "a.example")
    address = "203.0.10.1"
    for wait_ms, resolved, orders in (
        (0, "", 0),
        (ACME_CACHED_DENIAL_MS, "", 1),
        (0, "", 1),
        (0, address, 2),
    ):
        turn_clock(wait_ms / 1_000)
        cluster.conditions = conditions(address, resolved, traced=address)
        await leader.run(now_ms(), 0)
        assert leader.orders == orders


async def test_early_retries_never_run_out(turn_clock, authority):
    authority.limit = (403, "unauthorized", {})
    cluster = Cluster()
    leader = acme_task(cluster, authority, "a.example")
    for changes in range(12):
        cluster.conditions = conditions(f"192.0.2.{changes}")
        await leader.run(now_ms(), 0)
        assert leader.orders == 1 + changes
        turn_clock(ACME_EARLY_RETRY_MAX_MS / 1_000)


@pytest.mark.parametrize(("resolved", "orders"), [("203.0.10.2", 0), ("203.0.10.1", 1)])
async def test_failed_lookup_ends_neither_postponement_nor_backoff(authority, resolved, orders):
    authority.limit = (403, "unauthorized", {})
    cluster = Cluster()
    leader = acme_task(cluster, authority, "a.example")
    for answer in (resolved, None, None, resolved):
        cluster.conditions = conditions("203.0.10.1", answer)
        await leader.run(now_ms(), 0)
        assert leader.orders == orders
