"""A cause for each kind of problem. It is a context manager, which repairs the fault at its end.

Faults that need a broken machine, or days to develop, are faked in the readings that a real check gets.
"""

import errno
import os
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace as Fake
from unittest.mock import patch

import dns.message
import dns.query
from msgspec.structs import replace
from structlog.contextvars import get_contextvars

from aspen.cluster.currency import Currency
from aspen.cluster.damage import ReplicaDamage
from aspen.cluster.health import codes
from aspen.cluster.health.backups import BACKUPS_FILE, record_backup
from aspen.cluster.health.repairs import REPAIRS_FILE, record_repair
from aspen.config.shared import with_values
from aspen.dns.resolvers import Outcome
from aspen.node import acme, aliases, checks, clock, front_end, health, leader_tasks, pkarr, status, zones
from aspen.node.connectivity import Connectivity, SoleRelay
from aspen.node.dns import check_workers
from aspen.node.replication import Replication
from aspen.state.overdue_work import OverdueItem, OverdueWork
from aspen.state.store.scan import Damage
from aspen.transport.tls.order_conditions import Conditions, NameAddresses
from aspen.transport.tls.order_selection import CertificateRequest
from aspen.zones.aliases.failures import AliasFailure, AliasFailures
from tests.support.destinations import store_destination
from tests.support.waiting import wait_until

DAY_S = 86_400
APEX = b"\7example\4test\0"


def _reading(check, *readings, on=(3,)):
    """Have the victim also run a check on fake readings."""

    @contextmanager
    def cause(scene):
        results = list(check(*readings))
        with ExitStack() as stack:
            for node_id in on:
                stack.enter_context(patch.object(scene.nodes[node_id].problems, "observe", lambda: results))
            yield

    return cause


def _disk(percent, scene):
    """None stands for a disk that can't be read."""
    real_statvfs = os.statvfs

    def statvfs(path):
        if path != scene.victim.config.data_path:
            return real_statvfs(path)
        if percent is None:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return Fake(f_blocks=100, f_bfree=100 - percent, f_bavail=100 - percent, f_frsize=2**30)

    return patch("os.statvfs", statvfs)


def _store(percent):
    info = {"last_pgno": percent - 1, "map_size": 100}
    return _reading(health.check_map, Fake(environment=Fake(info=lambda: info, stat=lambda: {"psize": 1})))


def _damaged_store(scene, has_witness=False):
    store = Fake(path=scene.victim.store.path, integrity=Fake(damage=Damage("data.mdb is damaged")))
    damage = ReplicaDamage(store)
    damage.has_witness = has_witness
    return _reading(Replication.observe, Fake(damage=damage, divergence=None, _check_level=tuple))(scene)


@contextmanager
def _repeated_repairs(scene):
    data_dir = scene.victim.config.data_path
    for _ in range(2):
        record_repair(data_dir, scene.victim.clock.wall_ms())
    try:
        yield
    finally:
        (data_dir / REPAIRS_FILE).unlink()


def _refusals(code, scene):
    """`test_publishers.py` has the real causes."""
    relay = next(part for part in scene.victim.parts.all if isinstance(part, pkarr.Pkarr))
    series = Fake(code=code, address="192.0.2.1", is_sustained=lambda _: True)
    return patch.object(relay._refusals, "_series", {(code.name, None): series})


def _workers(*stuck):
    return _reading(check_workers, Fake(stuck_workers=lambda _: stuck, worker_count=2), True, 0)


def _certificate(days_left):
    bundle = Fake(not_before_s=-90 * DAY_S, not_after_s=days_left * DAY_S)
    return _reading(acme.check_certificate, bundle, 0)


def _without_certificate(*failures):
    part = Fake(
        _first_to_expire=lambda: None,
        node=Fake(now_s=time.time),
        _missing_certificate=lambda: ["the certificate is self-signed"],
        _order_failures=lambda: failures,
        _setup_problems=list,
    )
    return _reading(acme.Acme.observe, part)


def _acme_of(scene):
    return next(part for part in scene.victim.parts.all if isinstance(part, acme.Acme))


def _https_differs(scene):
    part = _acme_of(scene)
    processes = part._processes()
    request = CertificateRequest("https://ca.test", ("a.test",), None)
    processes[3] = replace(processes[3], certificate=request)
    return patch.multiple(part, _processes=lambda: processes, _requests=list)


def _signatures(days_left=30, without_keys=(), not_renewed=0):
    reader = Fake(presigned=lambda followed: {APEX: Fake(expires_s=days_left * DAY_S)})
    return _reading(zones.check_signatures, reader, 0, without_keys, not_renewed)


def _secondary(expired, is_new=False):
    zone = Fake(apex=APEX, expired=expired, awaits_first_transfer=is_new, state=Fake(error="refused"))
    return _reading(zones.check_secondary_zones, Fake(secondary_zones=lambda: [zone]), 0)


def _voting(undecidable, problem):
    part = Fake(_count_undecidable=lambda: {"web": undecidable}, _describe_voting_problem=lambda: problem)
    return _reading(checks.NodeChecks.observe, part)


def _front_end_failure():
    return front_end.FrontEnd.observe(Fake(_workers=Fake(count=1, failed_at_s=time.monotonic())))


@contextmanager
def _commands(begin, end, scene):
    scene.aspen(*begin.split())
    try:
        yield
    finally:
        scene.aspen(*end.split())


@contextmanager
def _alias(scene):
    with _commands("zone create example.test --ns ns.example.net.", "zone delete example.test", scene):
        wait_until(lambda: scene.victim.zones.has(APEX), "the victim has the zone")
        failures = AliasFailures(1, (AliasFailure("www.example.test.", "cdn.example.net.", 1, "SERVFAIL"),))
        with _reading(aliases.check_aliases, failures, scene.victim.zones)(scene):
            yield


@contextmanager
def _silent(servers, count):
    for number, server in enumerate(servers.members):
        server.set_fault(Outcome.SILENT if number < count else None)
    try:
        yield
    finally:
        for server in servers.members:
            server.set_fault(None)


def _resolvers(count, scene):
    return _silent(scene.victim.dns._upstream._resolvers, count)


@contextmanager
def _dead_rule(scene):
    def fails():
        host, port = scene.victim.dns.address
        dns.query.tcp(dns.message.make_query("dc.corp.test", "A"), host, port=port, timeout=30)
        return list(scene.victim.dns._upstream.check_rules())

    with _commands("forward set corp.test --to 127.0.0.1:29", "forward delete corp.test", scene):
        wait_until(lambda: scene.victim.dns._upstream._rule_names(), "the victim has the rule")
        wait_until(fails, "the rule's server is silent")
        yield


def _failing_rule(scene):
    servers = [Fake(text="192.0.2.1", fault=Outcome.SILENT, fault_since_s=0), Fake(fault=None)]
    routes = Fake(used_rules=lambda: {"rule": Fake(members=servers)})
    upstream = Fake(_routes=routes, _rule_names=lambda: {"rule": "corp.test"})
    return _reading(type(scene.victim.dns._upstream).check_rules, upstream)(scene)


@contextmanager
def _registered(results, scene):
    paths = [f"/v1/services/web/server-{number}" for number in range(len(results))]
    for number, passing in enumerate(results):
        body = {"addresses": [f"192.0.2.{number + 1}"], "passing": passing}
        assert scene.request("PUT", f"{paths[number]}?ttl_ms=600000", body)[0] == 200
    try:
        yield
    finally:
        for path in paths:
            scene.request("DELETE", path)


@contextmanager
def _old_backups(scene):
    data_dir = scene.victim.config.data_path
    for days_ago in (4, 3):
        record_backup(data_dir, int(time.time() - days_ago * DAY_S) * 1_000)
    try:
        yield
    finally:
        (data_dir / BACKUPS_FILE).unlink()


@contextmanager
def _restart_pending(scene):
    scene.aspen("config", "set", "query_statistics", "false")
    try:
        yield
    finally:
        scene.aspen("config", "unset", "query_statistics")


@contextmanager
def _destination(failure, scene):
    scene.run(store_destination(scene.victim, "on-call", failure))
    try:
        yield
    finally:
        scene.aspen("notifications", "remove", "on-call")


@contextmanager
def _without_apprise(scene):
    def is_installed():
        return get_contextvars().get("node") != scene.victim.node_id

    with patch("aspen.node.notifications.is_installed", is_installed), _destination(None, scene):
        yield


def _other_origin(scene):
    config = with_values(scene.victim.config, {"dns_server.origins": ["other.test"]})
    return patch.object(scene.victim, "config", config)


_LEADERLESS = Fake(
    removed=False, roster=Fake(members=[1]), driver=Fake(leader_id=0, leaders=Fake(without_ms=0))
)
_UNDELEGATED = Conditions(
    addresses=(NameAddresses("a.test", frozenset({"192.0.2.1"}), None, None, ("a.test. NS ns1.a.test.",)),)
)
_OVERDUE = OverdueWork({"signing": 1}, (OverdueItem("signing", "example.test.", "the key is missing"),))

CAUSES = {
    "no_quorum": lambda scene: scene.without(2, 3),
    "no_leader": _reading(health.check_membership, _LEADERLESS, on=(1, 2, 3)),
    "member_unreachable": lambda scene: scene.without(3),
    "member_link_down": _reading(status.check_members, status.Reachability(unreachable=(2,))),
    "address_lost": _reading(Connectivity.observe, Fake(_lost_hosts={"192.0.2.3"}, sole_relay=lambda: None)),
    "relay_on_voter": lambda scene: patch.object(
        scene.victim.connectivity, "sole_relay", lambda: SoleRelay(1, frozenset({2}))
    ),
    "member_behind": _reading(health.check_replica, Currency.BEHIND, 0, 0),
    "voters_missing": _reading(status.check_members, status.Reachability(voters=3), 5),
    "member_diverged": partial(_damaged_store, has_witness=True),
    "store_damaged": _damaged_store,
    "repairs_repeated": _repeated_repairs,
    "data_split": lambda scene: patch.object(scene.victim._replication.divergence, "is_split", True),
    "level_too_low": lambda scene: patch.object(
        scene.victim.cluster_proposer.level_gate, "has", lambda _: False
    ),
    "settings_differ": _other_origin,
    "backups_stopped": _old_backups,
    "work_overdue": _reading(leader_tasks._check_tasks, _OVERDUE),
    "disk_full": partial(_disk, 96),
    "disk_filling": partial(_disk, 85),
    "disk_failing": partial(_disk, None),
    "writer_failed": _reading(health.check_writer, Fake(failure=None, writer=Fake(alive=False))),
    "store_full": _store(96),
    "store_filling": _store(85),
    "store_not_locked": _reading(health.check_memory, Fake(problem="the limit is too low")),
    "files_exhausted": _reading(health.check_files, 96, 100),
    "files_low": _reading(health.check_files, 85, 100),
    "dns_workers_down": _workers(0, 1),
    "dns_worker_failing": _workers(1),
    "http_worker_failing": _reading(_front_end_failure),
    "internal_errors": _reading(health.check_internal_errors, ["request_failed"] * 3),
    "clock_skewed": _reading(clock.check_clock, 60_000),
    "clock_unconfirmed": _reading(clock.check_held_clock, 0, 60_000),
    "clocks_disagree": _reading(clock.check_clock, 0, 60_000),
    "certificate_expired": _certificate(-1),
    "certificate_expiring": _certificate(1),
    "certificate_pending": _without_certificate(),
    "acme_failing": _without_certificate("the last order failed"),
    "delegation_missing": lambda scene: patch.object(_acme_of(scene), "_findings", lambda: _UNDELEGATED),
    # A node that doesn't need the port closes it periodically, which would clear the error.
    "https_incomplete": lambda scene: patch.multiple(
        _acme_of(scene)._port, error="the port is in use", close=lambda: None
    ),
    "https_differs": _https_differs,
    "resolvers_down": partial(_resolvers, 2),
    "resolver_failing": partial(_resolvers, 1),
    "forward_rule_down": _dead_rule,
    "forward_rule_failing": _failing_rule,
    "setting_unusable": lambda scene: patch.object(
        scene.victim.live_config, "errors", {"dns_server.resolvers": "it is this node's own address"}
    ),
    "restart_pending": _restart_pending,
    "dht_unreachable": _reading(
        pkarr.check_dht, Fake(state=pkarr.DhtState.UNREACHABLE, failure="silence"), 0
    ),
    "dht_slow": _reading(pkarr.check_dht, Fake(state=pkarr.DhtState.CONNECTED), DAY_S),
    "proxy_untrusted": partial(_refusals, codes.PROXY_UNTRUSTED),
    "publishers_limited": partial(_refusals, codes.PUBLISHERS_LIMITED),
    "publishing_overloaded": partial(_refusals, codes.PUBLISHING_OVERLOADED),
    "packet_store_full": partial(_refusals, codes.PACKET_STORE_FULL),
    "publishers_locked_out": partial(_refusals, codes.PUBLISHERS_LOCKED_OUT),
    "zone_expired": _secondary(expired=True),
    "zone_not_transferred": _secondary(expired=True, is_new=True),
    "zone_refresh_failing": _secondary(expired=False),
    "catalog_failing": _reading(
        zones.check_catalogs, Fake(statuses=lambda: {APEX: Fake(needs_attention=True)})
    ),
    "alias_failing": _alias,
    "dnssec_bogus": _reading(zones.check_chains, Fake(bogus=lambda: [APEX]), Fake(lost=list, stuck=list)),
    "dnssec_ds_lost": _reading(zones.check_chains, Fake(bogus=list), Fake(lost=lambda: [APEX], stuck=list)),
    "dnssec_rollover_stuck": _reading(
        zones.check_chains, Fake(bogus=list), Fake(lost=list, stuck=lambda: [APEX])
    ),
    "dnssec_expired": _signatures(days_left=-1),
    "dnssec_expiring": _signatures(days_left=1),
    "dnssec_keys_locked": _signatures(without_keys=[APEX]),
    "dnssec_renewal_failing": _signatures(not_renewed=2),
    "destination_failing": partial(_destination, "the server didn't answer in time"),
    "notifier_missing": _without_apprise,
    "service_down": partial(_registered, [False, False]),
    "service_degraded": partial(_registered, [True, False]),
    "service_undecidable": _voting(1, ""),
    "failover_delayed": _voting(0, "failover may be delayed"),
}
