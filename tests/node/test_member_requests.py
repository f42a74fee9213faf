"""A node answers the requests of the previous release with frames that it can read."""

from types import SimpleNamespace

import pytest
from msgspec import json, msgpack

from aspen.node.network import Network
from aspen.peers.endpoint import ALPN_RAFT
from tests.support.real_node import real_node
from tests.support.waiting import eventually

POLL = {"question": {"type": "poll", "watch_id": 1}}


@pytest.mark.parametrize(
    ("prefix", "codec", "question", "answer_fields"),
    [
        (b"\xc1problems", msgpack, {}, ["report"]),
        (b"\xc1shared-config", json, {"applied_index": 1}, ["report"]),
        (b"\xc1queries", msgpack, POLL, ["is_absence", "answer"]),
    ],
)
async def test_frames_keep_their_format(tmp_path, monkeypatch, prefix, codec, question, answer_fields):
    async with real_node(tmp_path) as node:
        network = next(part for part in node.parts.all if isinstance(part, Network))
        other = SimpleNamespace(node_id=node.node_id + 1, endpoint_id=b"other")
        sent = []
        with monkeypatch.context() as patched:
            roster = type(node.consensus.roster)
            real_member = roster.member
            patched.setattr(roster, "by_endpoint", lambda *_: other)
            patched.setattr(roster, "member", lambda self, node_id: real_member(self, node_id) or other)
            patched.setattr(
                network.endpoint.channel(ALPN_RAFT), "send", lambda _, frames: sent.extend(frames)
            )
            request = codec.encode({"type": "request", "request_id": 7} | question)
            network.frame_handlers[prefix](other, prefix + request)
            await eventually(lambda: sent)
    [frame] = sent
    reply = codec.decode(frame.removeprefix(prefix))
    assert frame == prefix + codec.encode(reply)
    assert list(reply) == ["type", "request_id", *answer_fields]
    assert (reply["type"], reply["request_id"]) == ("reply", 7)
