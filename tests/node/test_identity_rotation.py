"""Rotating a node's key: an interrupted rotation resumes, and must finish before another starts."""

import aiohttp
from msgspec.structs import replace

from aspen.identity import Identity
from aspen.node import bootstrap_node
from aspen.raft.core.messages import ConfState
from aspen.raft.core.roster import Member
from aspen.raft.shell.storage import RaftStorage
from tests.support.real_node import COOKIE, config_of, real_node, url_of
from tests.support.state.stores import opened


async def rotate(node) -> tuple[int, str]:
    async with aiohttp.request("POST", f"{url_of(node)}/v1/cluster/rotate-identity", json={}) as answer:
        return answer.status, await answer.text()


async def test_pending_key_is_adopted_before_another_is_announced(tmp_path):
    """The roster lists the old key and, as the next key, the one in use. A third key would replace it."""
    next_file = tmp_path / "identity.key.next"
    async with real_node(tmp_path) as node:
        new = Identity.load_or_create(next_file)
        status, text = await rotate(node)
        assert (status, new.z32 in text, node.identity.z32 in text) == (200, True, True)
    with opened(tmp_path) as store:  # an unreachable second voter keeps the rotation from finishing
        log = RaftStorage(store)
        assert log.roster.next_key(1) == new.endpoint_id
        members = (*log.roster.members, Member(2, Identity.generate().endpoint_id, (), log.roster.cluster_id))
        with store.write() as txn:
            log.put_roster(txn, replace(log.roster, conf_state=ConfState((1, 2)), members=members))
    async with await bootstrap_node(config_of(tmp_path, node_id=1, cookie=COOKIE)) as node:
        assert node.identity.endpoint_id == new.endpoint_id
        status, text = await rotate(node)
        assert (status, "isn't finished: try again soon" in text) == (409, True)
    assert not next_file.exists()
