"""Changing a node's key: a change that was begun is taken up again, and none begins before it is finished."""

import aiohttp
from msgspec.structs import replace

from aspen.identity import Identity
from aspen.node import bootstrap_node
from aspen.raft.core.messages import ConfState
from aspen.raft.core.roster import Member
from aspen.raft.node.storage import RaftStorage
from tests.support.state.real_node import COOKIE, config_of, real_node, url_of
from tests.support.state.stores import opened


async def rotate(node) -> tuple[int, str]:
    async with aiohttp.request("POST", f"{url_of(node)}/v1/cluster/rotate-identity", json={}) as answer:
        return answer.status, await answer.text()


async def test_a_key_that_was_made_is_announced_and_no_other_before_it_is_adopted(tmp_path):
    """The roster has the old key, and the one this node runs under as its next: a third would replace it."""
    next_file = tmp_path / "identity.key.next"
    async with real_node(tmp_path) as node:
        new = Identity.load_or_create(next_file)
        status, text = await rotate(node)
        assert (status, new.z32 in text, node.identity.z32 in text) == (200, True, True)
    with opened(tmp_path) as store:  # a second voter, which is away, keeps the change from being finished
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
