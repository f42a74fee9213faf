"""A node with `init` that has lost its data doesn't create a second cluster beside its own."""

import shutil

import pytest

from aspen.config import IrohConfig, format_address
from aspen.config.joined import read_joined
from aspen.errors import ConfigError
from tests.support.discovery.whole_nodes import voters
from tests.support.e2e.ports import free_port
from tests.support.real_node import COOKIE, set_limit
from tests.support.waiting import OUTLASTS_STALL_MS, eventually

pytestmark = pytest.mark.thorough


@pytest.fixture
def patient_search(monkeypatch):
    set_limit(monkeypatch, "INIT_SEARCH_MS", OUTLASTS_STALL_MS)


async def cluster_without_its_founder(nodes, port: int):
    """Return a running member of a cluster whose first node had `port`, and has lost its data."""
    founder = await nodes.bootstrap("founder", quic_port=port)
    ticket = founder.discovery.ticket()
    members = [await nodes.start(name, ticket=ticket, cookie=COOKIE) for name in ("second", "third")]
    await eventually(lambda: all(len(voters(member)) == 3 for member in members))
    await founder.shutdown()
    shutil.rmtree(nodes.base / "founder")
    return members[0]


@pytest.mark.parametrize("node_id", [0, 1])
async def test_init_is_refused_when_a_member_calls(nodes, request, node_id):
    port = free_port()
    member = await cluster_without_its_founder(nodes, port)
    request.getfixturevalue("patient_search")
    with pytest.raises(ConfigError, match="second cluster"):
        await nodes.start("founder", init=True, node_id=node_id, cookie=COOKIE, quic_port=port)
    assert read_joined(nodes.base / "founder") is None

    await member.control.remove(1)
    joined = await nodes.start("founder", ticket=member.discovery.ticket(), cookie=COOKIE, quic_port=port)
    await eventually(lambda: joined.node_id in voters(member))


async def test_init_is_refused_when_discovery_finds_the_cluster(nodes, patient_search):
    member = await nodes.bootstrap("member")
    iroh = IrohConfig(enable_mdns=False, bootstrap_nodes=[format_address(member.quic_address)])
    with pytest.raises(ConfigError, match="second cluster"):
        await nodes.start("wiped", init=True, cookie=COOKIE, iroh=iroh)


async def test_callers_without_the_secret_do_not_prevent_init(nodes):
    port = free_port()
    member = await cluster_without_its_founder(nodes, port)
    node = await nodes.start("founder", init=True, cookie="the-secret-of-another-cluster", quic_port=port)
    await eventually(lambda: voters(node) == (1,))
    assert node.consensus.cluster_id != member.consensus.cluster_id


async def test_the_refusal_lasts_until_the_secret_changes(nodes):
    member = await nodes.bootstrap("member")
    iroh = IrohConfig(enable_mdns=False, bootstrap_nodes=[format_address(member.quic_address)])
    with pytest.MonkeyPatch.context() as patched:
        set_limit(patched, "INIT_SEARCH_MS", OUTLASTS_STALL_MS)
        with pytest.raises(ConfigError, match="second cluster"):
            await nodes.start("wiped", init=True, cookie=COOKIE, iroh=iroh)
    await member.shutdown()
    with pytest.raises(ConfigError, match="init-refused"):
        await nodes.start("wiped", init=True, cookie=COOKIE, iroh=iroh)
    node = await nodes.start("wiped", init=True, cookie="the-secret-of-another-cluster", iroh=iroh)
    await eventually(lambda: voters(node) == (1,))
