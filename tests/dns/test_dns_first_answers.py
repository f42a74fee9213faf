"""A node answers by UDP before it is put together, and goes on with what answered."""

import asyncio
import socket
import subprocess
import sys
from pathlib import Path

import dns.asyncquery
import dns.exception
import dns.message
import dns.rcode
import dns.update
import pytest
from dns_zones import records_in, zone_from_text
from loopback import alone

from aspen.config import ClusterBootstrapConfig, DnsServerConfig
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ConfigError, StorageError
from aspen.node import bootstrap_node
from aspen.services.groundwork import answer_first
from aspen.state.zones.commands import ZoneCreate, ZoneResult, ZoneStatus
from aspen.systemd import NO_SOCKETS

SECONDS = 30


def config_of(data_dir: Path, port: int = 0) -> ClusterBootstrapConfig:
    return alone(data_dir, dns_port=port, dns_server=DnsServerConfig(workers=1))


async def ask(address: tuple[str, int], query: dns.message.Message) -> dns.message.Message:
    async with asyncio.timeout(SECONDS):
        while True:
            try:
                return await dns.asyncquery.udp(query, address[0], timeout=1, port=address[1])
            except dns.exception.Timeout:  # the worker is starting
                continue
    raise AssertionError


async def test_the_first_answers_come_from_what_the_last_run_left(tmp_path):
    config = config_of(tmp_path)
    async with await bootstrap_node(config) as node:
        zone = zone_from_text("kept.test", "")
        result = await node.proposer.propose(ZoneCreate(zone.apex, ZoneSettings(), records_in(zone)))
        assert isinstance(result, ZoneResult)
        assert result.status is ZoneStatus.DONE
    ground = await answer_first(config, NO_SOCKETS)
    assert ground is not None
    assert ground.workers is not None
    assert ground.tcp_socket is not None
    address = ground.tcp_socket.getsockname()
    found = await ask(address, dns.message.make_query("kept.test", "SOA"))
    assert len(found.answer) == 1
    # What needs the node waits for it.
    change = dns.update.UpdateMessage("kept.test")
    change.add("a", 60, "A", "192.0.2.1")
    waiting = asyncio.create_task(dns.asyncquery.udp(change, address[0], timeout=SECONDS, port=address[1]))
    pids = ground.workers.pids
    async with await bootstrap_node(config, ground=ground) as node:
        assert (await waiting).rcode() == dns.rcode.REFUSED
        assert node.dns_address == address
        assert node.dns is not None
        assert list(node.dns.workers().values()) == pids
    assert ground.workers.pids == []
    await ground.close()  # once more does no harm


async def test_without_its_port_it_lets_go_of_everything(tmp_path):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        with pytest.raises(ConfigError, match="DNS can't bind"):
            await answer_first(config_of(tmp_path, taken.getsockname()[1]), NO_SOCKETS)
    ground = await answer_first(config_of(tmp_path), NO_SOCKETS)
    assert ground is not None
    with pytest.raises(StorageError, match="in use by process"):
        await answer_first(config_of(tmp_path), NO_SOCKETS)
    await ground.close()


async def test_who_has_yet_to_join_waits(tmp_path):
    config = config_of(tmp_path).replace(init=False, auto_cluster=3)
    assert await answer_first(config, NO_SOCKETS) is None
    assert not (tmp_path / "lock").exists()


def test_it_needs_few_modules():
    heavy = ("aiohttp", "aioquic", "rich", "pydantic", "aspen.node", "aspen.http", "aspen.raft", "aspen.net")
    script = (
        "import sys\nimport aspen.logs, aspen.services.groundwork\n"
        f"print([name for name in {heavy} if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"
