"""Seeded trials that damage a real node's store, and classify what the node does about it.

A single node or a follower is damaged while it is stopped. A leader is damaged while it runs, and is started
again if that kills it, as a service manager would do. Each trial takes a backup, writes once, and then
reads every name and key.
"""

import shutil
import socket
from collections import Counter
from contextlib import suppress
from http.client import HTTPException

import dns.message

from tests.support.driver.stopped_node import compact
from tests.support.state.disk_damage import data_file, flip_bit, truncate, zero_block
from tests.support.waiting import wait_until

ZONE = "example.com"
HOST_COUNT = 1_560
KEY_COUNT = 100

ONE_BIT = "Store, one bit"
ZEROED = "Store, zeroed block"
TRUNCATED = "Store, truncated"
LOG_BIT = "Log, one bit"

NO_EFFECT = "No effect"
REPAIRED = "Repaired"
REPORTED = "Quarantined"
REFUSED = "Refused, with a remedy"
WRONG = "Wrong data, healthy"
NO_REMEDY = "Exit, no remedy"
SIGNAL = "Stays dead by a signal"
OUTCOMES = (NO_EFFECT, REPAIRED, REPORTED, REFUSED, WRONG, NO_REMEDY, SIGNAL)


class Trials:
    def __init__(self, cluster, folder, dice):
        self.outcomes: dict[str, Counter[str]] = {}
        self._restarts = Counter()
        self._cluster = cluster
        self._dice = dice
        self._intact = folder / "intact"
        names = (f"h{number}.{ZONE}" for number in range(HOST_COUNT))
        self._queries = [dns.message.make_query(name, "A").to_wire() for name in names]
        self._load(folder / "zone")
        self._expected = self._read(cluster.leader())
        assert all(socket.inet_aton(_address(n)) in self._expected[n] for n in range(HOST_COUNT))
        assert len(self._expected[-1]) == KEY_COUNT

    def _load(self, zone_file):
        lines = ["$TTL 300", "@ SOA ns admin 1 3600 600 604800 300", "@ NS ns", "ns A 192.0.2.53"]
        lines += [f"h{number} A {_address(number)}" for number in range(HOST_COUNT)]
        zone_file.write_text("\n".join(lines) + "\n")
        leader = self._cluster.leader()
        leader.cli_json("zone", "import", ZONE, str(zone_file))
        for number in range(KEY_COUNT):
            assert leader.request("PUT", f"/v1/kv/data/{number}", b"value %d" % number).status < 300
        self._cluster.wait_caught_up()
        for node in self._cluster:  # Otherwise, most damage would hit free pages.
            node.stop()
            compact(node.data_dir)
        self._cluster.restore()

    def _read(self, node):
        """Return the response to each query, followed by the keys."""
        responses = []
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.settimeout(10)
            client.connect((node.host, node.dns_port))
            for query in self._queries:
                client.send(query)
                responses.append(client.recv(512))
        keys = node.request("GET", "/v1/kv?prefix=data/&consistency=stale")
        return [*responses, keys.json.get("entries")]

    def _damage(self, node, kind):
        path = data_file(node.data_dir)
        offsets = range(path.stat().st_size)
        if kind == LOG_BIT:
            path = max(path.parent.glob("log-*"))
            written = [offset for offset, byte in enumerate(path.read_bytes()) if byte]  # Skip the padding.
            offsets = written[: len(written) // 2]  # A damaged end would pass for a torn write.
        offset = self._dice.choice(offsets)
        if kind == ZEROED:
            zero_block(path, offset)
        elif kind == TRUNCATED:
            truncate(path, offset)
        else:
            flip_bit(path, offset, self._dice.randrange(8))

    def run(self, role, kind):
        outcome = self._on_single_node(kind) if role == "single node" else self._on_member(role, kind)
        self.outcomes.setdefault(kind, Counter())[outcome] += 1
        return outcome

    def _on_single_node(self, kind):
        (node,) = self._cluster
        if not self._intact.exists():
            node.stop()
            shutil.copytree(node.data_dir, self._intact)
        node.kill_all_processes()
        shutil.rmtree(node.data_dir)
        shutil.copytree(self._intact, node.data_dir)
        node.log_path.write_text("")
        self._damage(node, kind)
        node.start()
        return wait_until(lambda: self._observe(node, awaits_repair=False), f"the outcome of: {kind}", 90)

    def _on_member(self, role, kind):
        node = self._cluster.leader() if role == "leader" else self._cluster.followers()[0]
        if role == "follower":
            node.stop()
        node.log_path.write_text("")
        self._damage(node, kind)
        if role == "follower":
            node.start()

        def observe():
            return self._observe(node, awaits_repair=True)

        outcome = wait_until(observe, f"{node} recovers from: {kind}", 90)
        if role == "leader" and not node.alive:
            self._restarts[kind] += 1
            node.start()
            outcome = wait_until(observe, f"{node} restarts after: {kind}", 90)
        if node.alive:
            self._cluster.wait_ready()
        return outcome

    def _observe(self, node, *, awaits_repair):
        """Return the outcome, or None if it is still open."""
        if not node.alive:
            if node.process.poll() < 0:
                return SIGNAL
            last_line = node.log().splitlines()[-1]
            return REFUSED if "damaged" in last_line and "restore" in last_line else NO_REMEDY
        with suppress(OSError, HTTPException):  # The node is starting, or has just ended.
            if not awaits_repair and b"is damaged" in node.request("GET", "/health").body:
                assert node.request("GET", "/v1/cluster/backup").status == 503
                assert node.request("GET", "/health").json["status"] == "unhealthy"
                assert node.request("GET", "/v1/kv/data/0?consistency=stale").status == 503
                assert not node.dig(f"h0.{ZONE}").answer
                return REPORTED
            # A backup scans the store.
            if not node.ready() or node.request("GET", "/v1/cluster/backup").status != 200:
                return None
            if node.request("PUT", "/v1/kv/written", b"once").status >= 300:
                return None
            is_right = self._read(node) == self._expected
            if node.ready():
                was_repaired = "store_repaired" in node.log() or "store_salvaged" in node.log()
                return (REPAIRED if was_repaired else NO_EFFECT) if is_right else WRONG
        return None

    def table(self):
        header = ["Damage", "Trials", *OUTCOMES, "(Restarted once)"]
        rows = [header, ["---"] * len(header)]
        for kind, counts in self.outcomes.items():
            rows.append([kind, counts.total(), *(counts[name] for name in OUTCOMES), self._restarts[kind]])
        return "\n".join(f"| {' | '.join(map(str, row))} |" for row in rows)


def _address(number):
    return f"10.0.{number >> 8}.{number & 255}"
