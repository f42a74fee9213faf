"""Unbound never finds a zone bogus unless health says so too, across rollovers, a restart and a restore.

One BIND is the signed parent. Another is a secondary with two views, each of which has a validating client.
Only the rollovers get a fast clock, because TSIG and the validators use the real time. Each look therefore
starts with an empty cache, and `test_rollovers_in_caches.py` covers what resolvers may have cached.
"""

import asyncio
import io
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import dns.asyncquery
import dns.flags
import dns.message
import pytest

from aspen.cluster import offline
from tests.support.dns.signed_world import HOUR_S, run
from tests.support.dns.validators import RESOLVER_OPTIONS, ask, resolved, stub
from tests.support.e2e.ports import free_port
from tests.support.node_handle import NodeHandle
from tests.support.peers.bind import BindPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.real_node import HOST, real_node, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.nightly

PARENT = "parent.example"
ZONE = f"shop.{PARENT}"
PATH = f"/v1/zones/{ZONE}"
INSIDER = "127.1.0.7"
ADDRESSES = {HOST: "192.0.2.1", INSIDER: "10.0.0.1"}
"""The address of `www` for each client."""
SECRET = "c2VjcmV0cyBhcmUgbG9uZ2VyIHRoYW4gdGhpcw=="


class Registry(BindPeer):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder, f'zone "{PARENT}" {{ type primary; notify no; file "zone.signed"; }};')
        key = run(folder, "dnssec-keygen", "-a", "13", "-f", "KSK", PARENT)
        self.anchor = run(folder, "dnssec-dsfromkey", "-2", key)
        self.address = f"{HOST}:{self.port}"

    def publish(self, ds: str) -> None:
        records = ["$TTL 3600", "@ SOA ns h 1 60 60 600 60", "@ NS ns", f"ns A {HOST}", "shop NS ns"]
        (self.folder / "zone").write_text("\n".join([*records, ds and f"shop DS {ds}", ""]))
        run(self.folder, "dnssec-signzone", "-S", "-z", "-o", PARENT, "zone")
        self.stop()
        self.start()


def two_views(primary_port: int) -> str:
    def zone(key: str, source: str) -> str:
        primaries = f"primaries {{ {HOST} port {primary_port} {key}; }}; transfer-source {source};"
        return (
            f'zone "{ZONE}" {{ type secondary; notify no; max-retry-time 1; min-retry-time 1; {primaries} }};'
        )

    return f"""
key inside {{ algorithm hmac-sha256; secret "{SECRET}"; }};
view internal {{ match-clients {{ key inside; {INSIDER}; }}; {zone("key inside", INSIDER)} }};
view public {{ {zone("", HOST)} }};
"""


class Site:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.dns_port = free_port()
        self.registry = Registry(folder / "registry")
        self.secondary = BindPeer(folder / "secondary", two_views(self.dns_port))
        self.following = list(ADDRESSES)
        self.ahead_s = 0

    @asynccontextmanager
    async def running(self, name: str) -> AsyncIterator[None]:
        dns = {"dns_port": self.dns_port, "resolvers": [self.registry.address]}
        async with real_node(self.folder / name, dns=dns) as node:
            self.node = node
            self.handle = NodeHandle(node)
            yield

    async def send(self, method: str, path: str, body: object) -> dict:
        answer = await self.handle.send(method, path, body)
        assert answer.status < 300, answer.body
        return answer.json

    async def create_zones(self) -> None:
        await self.send("PUT", "/v1/tsig-keys/inside", {"secret": SECRET})
        await self.send("PUT", "/v1/views/internal", {"keys": ["inside"]})
        secondary = f"{HOST}:{self.secondary.port}"
        settings = {"notify": [secondary, f"{secondary}#inside"], "transfer_acl": self.following}
        # The office's own zone with the parent's name must not be taken for the parent.
        for name, each in ((ZONE, settings), (PARENT, {"query_acl": [INSIDER]})):
            await self.send(
                "POST", "/v1/zones", {"name": name, "nameservers": ["ns.test."], "settings": each}
            )
        for path, client in ((PATH, HOST), (f"{PATH}..internal", INSIDER)):
            change = {"op": "set", "name": "www", "type": "A", "data": [ADDRESSES[client]]}
            await self.send("POST", f"{path}/records", {"changes": [change]})

    async def allow_transfers(self, *sources: str) -> None:
        self.following = list(sources)
        await self.send("PATCH", PATH, {"settings": {"transfer_acl": sources}})

    async def take_backup(self) -> bytes:
        async with aiohttp.request("GET", f"{url_of(self.node)}/v1/cluster/backup") as response:
            return await response.read()

    async def status(self) -> dict:
        return await self.handle.get_json(f"{PATH}/dnssec")

    async def stage(self) -> str:
        return next((step["stage"] for step in (await self.status())["steps"] if step["state"] == "now"), "")

    async def submit_ds(self) -> None:
        await asyncio.to_thread(self.registry.publish, (await self.status())["ds"])

    def health_says_bogus(self) -> bool:
        return any(
            check.name == "dnssec_chain_of_trust" and ZONE.removesuffix(".") in check.reason
            for check in self.node.health.health().checks
        )

    async def _has_caught_up(self) -> bool:
        serial = (await self.status())["serial"]
        for source in self.following:
            query = dns.message.make_query(ZONE, "SOA")
            reply = await dns.asyncquery.udp(query, HOST, 30, self.secondary.port, source)
            if not reply.answer or reply.answer[0][0].serial != serial:
                return False
        return True

    async def _validate(self, client: str) -> str:
        settings = [
            RESOLVER_OPTIONS,
            f"  outgoing-interface: {client}",
            '  module-config: "validator iterator"',
            f'  trust-anchor: "{self.registry.anchor}"',
            stub(".", self.registry.port),
            stub(PARENT, self.registry.port),
            stub(ZONE, self.secondary.port),
        ]
        with await asyncio.to_thread(UnboundPeer(self.folder / client, "\n".join(settings)).start) as unbound:
            rcode, is_secure, _ = await resolved(unbound.port, f"www.{ZONE}", "A")
            unchecked = await ask(unbound.port, f"www.{ZONE}", "A", flags=dns.flags.RD | dns.flags.CD)
        assert unchecked.answer[0][0].address == ADDRESSES[client]
        if rcode == "SERVFAIL":
            return "bogus"
        return "secure" if is_secure else "insecure"

    async def expect(self, state: str) -> None:
        """Assert that both validators, the chain status and health agree on a state."""
        await eventually(self._has_caught_up, "the secondary has caught up", 60)
        assert await asyncio.gather(*map(self._validate, ADDRESSES)) == [state, state]
        assert (await self.status())["chain"]["state"] == state
        assert self.health_says_bogus() == (state == "bogus")

    async def pass_time(self, state: str = "secure") -> None:
        await self.node.leader_task_runner.stop()
        self.ahead_s += 3 * HOUR_S
        dnssec = self.node.dnssec
        for task, ahead_s in ((dnssec.rollovers, self.ahead_s), (dnssec.renewal, 0), (dnssec.chains, 0)):
            await task.run(int(1_000 * (time.time() + ahead_s)), 0)
            for backlog in task.backlogs:
                await backlog.wait()
                assert not backlog.errors()
        await self.expect(state)

    async def reach(self, stage: str, state: str = "secure") -> None:
        for _ in range(20):
            await self.pass_time(state)
            if await self.stage() == stage:
                return
        pytest.fail((await self.status())["next"])

    async def stay_at(self, stage: str) -> None:
        for _ in range(4):
            await self.pass_time()
            assert await self.stage() == stage


@pytest.mark.parametrize(
    ("policy", "rollover"),
    [
        ({}, {"step": "rollover"}),
        ({"single_type_signing": False, "denial": "nsec3"}, {"step": "rollover", "role": "ksk"}),
    ],
    ids=["CSK", "KSK"],
)
async def test_zone_is_never_bogus_unnoticed(tmp_path, policy, rollover):
    site = Site(tmp_path)
    with site.registry, site.secondary:
        site.registry.publish("")
        async with site.running("node"):
            await site.create_zones()
            await site.send(
                "POST", f"{PATH}/dnssec", {"policy": {"parents": [site.registry.address], **policy}}
            )
            await asyncio.to_thread(site.secondary.start)
            await site.reach("join", "insecure")
            await site.submit_ds()
            await site.reach("")
            backup = await site.take_backup()

            await site.allow_transfers(HOST)
            await site.send("POST", f"{PATH}/dnssec", rollover)
            await site.stay_at("publish")
            assert "lacks the last change" in (await site.status())["next"]
            await site.allow_transfers(HOST, INSIDER)

        async with site.running("node"):
            await site.expect("secure")
            await site.reach("submit")
            await site.stay_at("submit")
            await site.submit_ds()
            await site.reach("")

        restored = tmp_path / "restored"
        offline.restore(io.BytesIO(backup), restored, 1, restored / "identity.key", (), lambda *_: None, 0)
        async with site.running("restored"):
            await eventually(site.health_says_bogus, "the new leader has asked the parent by itself", 60)
            site.secondary.stop()  # It would keep its copy, which has a higher serial.
            await asyncio.to_thread(site.secondary.start)
            await site.expect("bogus")

        async with site.running("restored"):
            assert site.health_says_bogus()
            await site.submit_ds()
            await site.reach("")
