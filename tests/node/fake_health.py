"""Runs a node's health checks on fake states that a real node reaches slowly or never."""

from types import SimpleNamespace as Part

from aspen.cluster.currency import Currency
from aspen.cluster.health.checks import CHECKS
from aspen.cluster.health.endpoints import group_by_check
from aspen.nameserver.udp import WorkerHeartbeats
from aspen.node import acme, clock, dns, health, status
from aspen.node.zones import check_signatures
from aspen.raft.core.messages import ConfState
from aspen.state.zones.tables import Presigned

NOW_S = 1_800_000_000
DAY_S = 86_400


def verdict(name: str, **facts) -> str:
    """Return the check's `status: reason`. Anything that the facts omit is healthy."""
    fact = facts.get
    pulses = WorkerHeartbeats()
    for look in fact("pulses", ()):
        pulses.observe(*look)
    shell = Part(failure=fact("failure"), writer=Part(alive=fact("alive", True), busy_ms=fact("busy_ms", 0)))
    driver = Part(leader_id=fact("leader", 1))
    driver.leaders = Part(without_ms=fact("for_ms", 0))
    driver.disk = Part(full=fact("no_room"), stalled=False)
    member = Part(removed=fact("removed", False), roster=Part(members=fact("members", [1])), driver=driver)
    end_s = NOW_S + fact("left_days", 0) * DAY_S
    bundle = Part(not_after_s=end_s, not_before_s=end_s - fact("life_days", 0) * DAY_S)
    presigned = {apex: Presigned(NOW_S + days * DAY_S) for apex, days in fact("presigned_days", {}).items()}
    zones = Part(presigned=lambda followed: presigned)
    joint = ConfState((1, 2, 3), voters_outgoing=(1, 4, 5))
    changing = Part(conf_state=joint, members=[Part(node_id=number) for number in range(1, 6)])
    stalled = {node_id: Currency(state) for node_id, state in fact("stalled", {}).items()}
    reachability = status.compute_reachability(changing, fact("heard", ()), {}, fact("disks", {}), stalled)
    problems = {
        "disk_writer": lambda: health.check_writer(shell),
        "udp_workers": lambda: dns.check_workers(pulses, fact("started", True), fact("at_ms", 0)),
        "membership": lambda: health.check_membership(member),
        "leader": lambda: health.check_membership(member),
        "members": lambda: status.check_members(reachability, fact("auto_cluster", 0)),
        "replication": lambda: health.check_replica(
            Currency(fact("currency", "current")), fact("for_ms", 0), fact("max_stale_ms", 60_000)
        ),
        "disk": lambda: health.check_disk(None, driver),
        "store_size": lambda: health.check_map(fact("store")),
        "certificate": lambda: acme.check_certificate(bundle, NOW_S),
        "signatures": lambda: check_signatures(zones, NOW_S, fact("locked", ()), fact("failed", 0)),
        "clock": lambda: clock.check_clock(fact("ahead_ms")),
    }[name]()
    outcomes = group_by_check(problems, [CHECKS[name]], "node {}".format)
    [check] = [each for each in outcomes if each.name == name]
    assert bool(check.codes) == (check.status != "healthy")
    return f"{check.status}: {check.reason}"
