"""A key is exchanged in a real cluster whose leader is killed at every stage. Clocks are turned."""

import json
import shutil
import socketserver
import subprocess
import threading
from functools import partial
from pathlib import Path
from typing import Any

import dns.message
import dns.rrset
import pytest
from cluster import Cluster, running
from processes import wait_until
from zone_primary import shift_clock

ZONE = "zone.example"
HOUR_S = 3_600


class Parent(socketserver.ThreadingUDPServer):
    """The server of the parent zone: it has these DS records for the zone."""

    ds: tuple[str, ...] = ()

    def finish_request(self, request: Any, client_address: Any) -> None:
        data, socket = request
        reply = dns.message.make_response(dns.message.from_wire(data))
        if self.ds:
            reply.answer.append(dns.rrset.from_text(f"{ZONE}.", HOUR_S, "IN", "DS", *self.ds))
        else:
            soa = "ns.example. h.example. 1 60 60 600 60"
            reply.authority.append(dns.rrset.from_text("example.", 60, "IN", "SOA", soa))
        socket.sendto(reply.to_wire(), client_address)


@pytest.fixture
def parent():
    with Parent(("127.0.0.1", 0), socketserver.BaseRequestHandler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


class SignedCluster:
    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self._cluster = cluster
        self._folder = folder

    def ask(self, method: str, path: str = "/dnssec", body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        answer = self._cluster.leader().request(method, f"/v1/zones{path}", data, timeout_s=60)
        assert answer.status < 300, answer.body
        return answer.json

    def status(self) -> Any:
        return self.ask("GET", f"/{ZONE}/dnssec")

    def wait(self, sentence: str) -> Any:
        """Until this happens next. Each node's answers are valid then."""
        found = wait_until(
            lambda: (status := self.status()) and sentence in status["next"] and status, sentence, 60
        )
        self._cluster.wait_caught_up()
        return found

    def validate(self, ds: str) -> None:
        tag, algorithm, digest_type, digest = ds.split(None, 3)
        anchor = f'trust-anchors {{ "{ZONE}" static-ds {tag} {algorithm} {digest_type} "{digest}"; }};\n'
        (self._folder / "anchor").write_text(anchor)
        for node in self._cluster:
            command = ["delv", "-a", str(self._folder / "anchor"), "@127.0.0.1", "-p", str(node.dns_port)]
            said = subprocess.run(
                [*command, f"+root={ZONE}", f"ns1.{ZONE}", "A"], capture_output=True, text=True, timeout=30
            )
            assert "fully validated" in said.stdout, said

    def kill_the_leader(self) -> None:
        self._cluster.leader().kill()
        self._cluster.restore()

    def turn_clocks(self, hours: int) -> None:
        """Kill all nodes. They start again at so many hours from now."""
        for node in self._cluster:
            if node.alive:
                node.kill()
            node.enter = partial(shift_clock, hours * HOUR_S)
        self._cluster.restore()


@pytest.mark.skipif(shutil.which("delv") is None, reason="delv is not installed")
def test_whoever_leads_goes_on(tmp_path, parent):
    server = f"127.0.0.1:{parent.server_address[1]}"
    with running(tmp_path, 3, workers=0) as cluster:
        zone = SignedCluster(cluster, tmp_path)
        zone.turn_clocks(-14)  # validators go by the real time
        address = {"name": "ns1", "type": "A", "ttl": 300, "data": ["192.0.2.53"]}
        zone.ask("POST", "", {"name": ZONE, "nameservers": ["ns1"], "records": [address]})
        old = zone.ask("POST", f"/{ZONE}/dnssec", {"policy": {"parents": [server]}})["ds"]
        parent.ds = (old,)
        zone.turn_clocks(-10)
        zone.wait("nothing is left to do")
        zone.validate(old)
        zone.ask("POST", f"/{ZONE}/dnssec", {"step": "rollover"})
        zone.kill_the_leader()
        zone.turn_clocks(-6)
        new = zone.wait("doesn't have it")["ds"]
        parent.ds = (new,)
        zone.kill_the_leader()  # the next one asks at once
        zone.wait("when the TTL of the old DS has passed")
        zone.validate(old)
        zone.validate(new)
        zone.turn_clocks(-4)
        zone.wait("The leader is signing everything with the new key")
        zone.kill_the_leader()
        zone.wait("when no cache has signatures of the old key")
        zone.validate(old)
        zone.validate(new)
        zone.turn_clocks(0)
        wait_until(lambda: len(zone.status()["keys"]) == 1, "the old key is removed", 60)
        zone.wait("nothing is left to do")
        zone.validate(new)
        cluster.wait_same_state()
