"""The things that are wrong while a web server dies, and what each of them excuses."""

import random
import secrets
import signal
import socket
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count

import dns.flags
import dns.message

from tests.support.failover.background import repeating
from tests.support.failover.site import (
    CLIENT,
    CLIENT_IN_VIEW,
    EXTERNAL,
    NAMES,
    ORIGIN,
    RESOLVER,
    RESPONSES_PER_S,
    SERVICE,
    SIGNED,
    UNSIGNED,
    Name,
    Site,
    change_route,
)
from tests.support.faults.scenarios import FILLER
from tests.support.faults.switch import Conditions
from tests.support.faults.testbed import HUNG_MS, FaultyNode
from tests.support.waiting import wait_until


class Fault:
    """By default, a fault excuses nothing: every name must follow its target on every node."""

    def __init__(self, site: Site, rng: random.Random) -> None:
        self.site = site
        self.bed = site.bed
        self.rng = rng
        self.leader = self.bed.leader()
        self.follower = rng.choice(self.bed.followers())
        self.victim = rng.choice([self.leader, self.follower])
        self.may_lag: set[FaultyNode] = set()
        """The nodes that may answer SERVFAIL, provided that they are behind."""
        self.reasons: dict[Name, str] = {}
        """The names that may be reported instead of following, each with a pattern for the true reason."""

    def label(self, node: FaultyNode) -> str:
        return f"{node} ({'leader' if node is self.leader else 'follower'})"

    def prepare(self) -> None:
        """Take the steps that are too slow to race with the failover."""

    def inject(self, repairs: ExitStack) -> str:
        """Cause the fault, add what undoes it to `repairs`, and return a description."""
        raise NotImplementedError


class QueryAcl(Fault):
    ACL = f"--query-acl {CLIENT} --query-acl {CLIENT_IN_VIEW}"

    def prepare(self) -> None:
        self.site.administer(f"zone create {ORIGIN} --ns ns.example.", f"zone configure {ORIGIN} {self.ACL}")

    def inject(self, repairs: ExitStack) -> str:
        self.site.administer(f"zone configure {UNSIGNED.zone} {self.ACL}")
        repairs.callback(self.site.administer, f"zone delete {ORIGIN} --publish")
        repairs.callback(self.site.administer, f"zone configure {UNSIGNED.zone} --query-acl= --publish")
        return f"{ORIGIN} and {UNSIGNED.zone} have a query ACL"


class UnsignableZone(Fault):
    def prepare(self) -> None:
        """Replace the cluster secret. The nodes must restart, because they cache decrypted keys."""
        self._old_secrets = self.site.secret_file.read_text().split()
        for node in self.bed:
            node.kill_all_processes()
        self.site.secret_file.write_text(secrets.token_hex())
        self.bed.restore()

    def inject(self, repairs: ExitStack) -> str:
        self.reasons = {SIGNED: "encrypted with another cluster secret"}
        repairs.callback(self._accept_old_secret)
        return f"no node can decrypt the key of {SIGNED.zone}"

    def _accept_old_secret(self) -> None:
        secret_file = self.site.secret_file
        secret_file.write_text("\n".join([secret_file.read_text(), *self._old_secrets]))
        for node in self.bed:
            node.process.send_signal(signal.SIGHUP)


class FullDisk(Fault):
    def inject(self, repairs: ExitStack) -> str:
        self.may_lag = {self.victim}
        self.victim.disk.fill()
        repairs.callback(self.victim.disk.make_room)
        wait_until(self._refuses_a_write, f"{self.victim} has used up the room in its files")
        return f"the disk of {self.label(self.victim)} is full"

    def _refuses_a_write(self) -> bool:
        with suppress(TimeoutError):
            answer = self.victim.request("PUT", "/v1/kv/filler", FILLER, timeout_s=1)
            return answer.json.get("error") == "no_room"
        return False


class SlowDisk(Fault):
    def inject(self, repairs: ExitStack) -> str:
        latency_ms = self.rng.choice([1_000, 3_000, HUNG_MS])
        self.may_lag = {self.victim}
        if self.victim is self.leader and latency_ms == 3_000:
            # This isn't a stall yet, so the node stays the leader, and every write takes several seconds.
            aliases = (name for name in NAMES if name is not SERVICE)
            self.reasons = dict.fromkeys(
                aliases, "write in time|hasn't committed|is an ALIAS that is outdated"
            )
        self.victim.delay_syncs(latency_ms)
        repairs.callback(self.victim.delay_syncs, 0)
        duration = "forever" if latency_ms == HUNG_MS else f"{latency_ms} ms"
        return f"each fsync of {self.label(self.victim)} takes {duration}"


class CutLink(Fault):
    def inject(self, repairs: ExitStack) -> str:
        other = self.follower if self.victim is self.leader else self.leader
        links = [(other.wire, self.victim.wire)]
        if is_mutual := self.rng.choice([True, False]):
            links.append((self.victim.wire, other.wire))
        self.may_lag = {self.victim, other}
        self.bed.switch.set(dict.fromkeys(links, Conditions(cut=True)))
        repairs.callback(self.bed.switch.set, {})
        return f"{self.label(self.victim)} can't hear {other}" + (", and vice versa" if is_mutual else "")


class RateLimit(Fault):
    def inject(self, repairs: ExitStack) -> str:
        wait_until(self._exceed_limit, f"{self.victim} limits its responses")
        repairs.enter_context(repeating(self._exceed_limit, pause_s=0.5))
        return f"the clients exceed the response rate limit of {self.label(self.victim)}"

    def _exceed_limit(self) -> bool:
        limited = [name for name in NAMES if self._query_until_truncated(name)]
        return len(limited) == len(NAMES)

    def _query_until_truncated(self, name: Name) -> bool:
        query = dns.message.make_query(name.domain, "A").to_wire()
        with socket.socket(type=socket.SOCK_DGRAM) as client, suppress(TimeoutError):
            client.settimeout(1)
            client.bind((name.client, 0))
            for _ in range(2 * RESPONSES_PER_S):
                client.sendto(query, (self.victim.host, self.victim.dns_port))
            responses = (client.recv(512) for _ in range(2 * RESPONSES_PER_S))
            return any(int.from_bytes(response[2:4]) & dns.flags.TC for response in responses)
        return False


class BusyZone(Fault):
    """Changes to a signed zone conflict with each other, which limits their rate."""

    def inject(self, repairs: ExitStack) -> str:
        self.reasons = {SIGNED: "changed too often|too many changes"}
        self._numbers = count()
        for node in self.bed:
            repairs.enter_context(repeating(partial(self._change_zone, node), pause_s=0.05))
        return f"clients of all nodes keep changing {SIGNED.zone}"

    def _change_zone(self, node: FaultyNode) -> None:
        change = {"op": "set", "name": "counter", "type": "TXT", "data": [str(next(self._numbers))]}
        answer = node.request("POST", f"/v1/zones/{SIGNED.zone}/records", {"changes": [change]}, timeout_s=60)
        assert answer.status in (200, 429, 503), answer


class ResolverDown(Fault):
    def inject(self, repairs: ExitStack) -> str:
        self.reasons = {EXTERNAL: f"resolver|{RESOLVER}"}
        if self.rng.choice([True, False]):
            self.site.resolver.kill()
            repairs.callback(self.site.resolver.start)
            return "the resolver is down"
        change_route(self.leader, f"add {RESOLVER} dev lo")  # The packets are lost without an error.
        repairs.callback(change_route, self.leader, f"delete {RESOLVER}")
        return f"{self.label(self.leader)} can't reach the resolver"


class RollingUpgrade(Fault):
    """The cluster must still run an earlier release. At least one node keeps that until the repair."""

    def prepare(self) -> None:
        others = [node for node in self.bed if node is not self.victim]
        self.rng.shuffle(others)
        if self.rng.choice([True, False]):
            self._upgrade_in_turn([others.pop()])
            self.leader = self.bed.leader()
        self._remaining = others

    def inject(self, repairs: ExitStack) -> str:
        self._restart(self.victim)
        repairs.callback(self._upgrade_in_turn, self._remaining)
        return f"{self.label(self.victim)} is being upgraded, before {self._remaining}"

    def _restart(self, node: FaultyNode) -> None:
        assert node.stop() == 0, f"{node} didn't stop cleanly"
        node.tree = self.site.source
        node.start()

    def _upgrade_in_turn(self, nodes: list[FaultyNode]) -> None:
        for node in nodes:
            self.bed.wait_ready()
            self._restart(node)
        self.bed.wait_ready()


FAULTS: dict[str, type[Fault]] = {
    "upgrade": RollingUpgrade,
    "acl": QueryAcl,
    "unsignable": UnsignableZone,
    "full": FullDisk,
    "slow": SlowDisk,
    "link": CutLink,
    "rate": RateLimit,
    "busy": BusyZone,
    "resolver": ResolverDown,
}
