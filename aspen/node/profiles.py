"""Profiles of this node and of any other member, for `aspen cluster profile`.

A node's admin routes are often reachable only on its own machine. To profile another member, nodes therefore
use a protocol of their own (`aspen-profile/1`): a stream with the number of seconds in one direction, and an
answer and the profile in the other. Only members of the same cluster can use it.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections import Counter
from contextlib import closing
from typing import Annotated, Final

import msgspec
from msgspec import msgpack

from aspen.base.files import UNDECODABLE
from aspen.errors import ControlPlaneError, HttpError
from aspen.http.admin.cluster import add_profile
from aspen.http.server.listeners import HttpServer
from aspen.limits import NET_DIAL_MS, PROFILE_ASK_MS, PROFILE_BYTES, PROFILE_MS, SNAPSHOT_CHUNK_BYTES
from aspen.net.channel import Service
from aspen.net.endpoint import ALPN_PROFILE
from aspen.net.handshake import AuthenticatedPeer
from aspen.net.streams import FrameStream
from aspen.node.base import NodeBase, Part
from aspen.node.network import Network
from aspen.telemetry.profiler import Profile, profile


class _Wanted(msgspec.Struct, frozen=True, array_like=True):
    seconds: Annotated[float, msgspec.Meta(gt=0, le=PROFILE_MS / 1000)]


class _Answer(msgspec.Struct, frozen=True, array_like=True):
    """`size` bytes of a profile follow, unless there is a `refusal`."""

    refusal: str = ""
    size: Annotated[int, msgspec.Meta(ge=0, le=PROFILE_BYTES)] = 0


_TOO_LARGE: Final = "its profile is too large to be sent: ask for fewer seconds, or the node itself"


class NodeProfiles(Part):
    def __init__(self, node: NodeBase, network: Network) -> None:
        super().__init__(node)
        self._consensus, self._network = node.consensus, network
        service = Service(alpn=ALPN_PROFILE, hello=network.hello, admit=self.admit, on_stream=self._serve)
        network.endpoint.serve(service)
        self._busy = False
        self._asking: Counter[bytes] = Counter()
        """Present requests to other nodes, by endpoint id."""

    def routes(self, http: HttpServer) -> None:
        add_profile(http.router, self.profile)

    def members_changed(self) -> None:
        self._network.endpoint.channel(ALPN_PROFILE).recheck(self.admit)

    async def profile(self, node_id: int | None, seconds: float) -> Profile:
        """The profile of a member, by default of this node. Raises `HttpError` or `ControlPlaneError`."""
        if node_id is None or node_id == self._consensus.node_id:
            return await self._own(seconds)
        endpoint_id = self._consensus.endpoint_of(node_id)
        if endpoint_id is None or self._consensus.roster.member(node_id) is None:
            raise ControlPlaneError.UnknownNode(f"node {node_id} is not a member")
        channel = self._network.endpoint.channel(ALPN_PROFILE)
        self._asking[endpoint_id] += 1
        try:
            async with asyncio.timeout(seconds + PROFILE_ASK_MS / 1000):
                with closing(await channel.open_stream(endpoint_id)) as stream:
                    return await _ask(stream, node_id, seconds)
        except TimeoutError:
            raise _unavailable("unavailable", node_id, "it did not answer in time") from None
        except ConnectionError as error:
            raise _unavailable("unavailable", node_id, str(error)) from None
        finally:
            self._asking[endpoint_id] -= 1
            if not self._asking[endpoint_id]:
                del self._asking[endpoint_id]
                channel.hang_up(endpoint_id)

    async def _own(self, seconds: float) -> Profile:
        if self._busy:
            raise _unavailable("overloaded", self._consensus.node_id, "another profile is being made")
        self._busy = True
        stop = threading.Event()
        try:
            workers, pids = self.node.ground.workers, {"node": os.getpid()}
            if workers is not None:
                pids |= {f"worker {number}": pid for number, pid in enumerate(workers.pids, 1)}
            return await asyncio.to_thread(profile, seconds, stop, pids)
        finally:
            stop.set()  # the node may be stopping
            self._busy = False

    # --- asked by another member --------------------------------------------------------------

    def admit(self, peer: AuthenticatedPeer) -> str | None:
        """Why a peer isn't told; None for a member."""
        roster = self._consensus.roster
        member = roster.by_endpoint(peer.endpoint_id)
        if member is None or member.node_id != peer.node_id or peer.cluster_id != roster.cluster_id:
            return "not_admitted"
        return None

    async def _serve(self, _peer: AuthenticatedPeer, stream: FrameStream) -> None:
        frame = await asyncio.wait_for(stream.receive(), NET_DIAL_MS / 1000)
        try:
            wanted = msgpack.decode(frame or b"", type=_Wanted)
        except UNDECODABLE:
            raise ConnectionError("it asked for no profile") from None
        try:
            data = msgpack.encode(await self._own(wanted.seconds))
            answer = _Answer(size=len(data)) if len(data) <= PROFILE_BYTES else _Answer(_TOO_LARGE)
        except HttpError as error:
            data, answer = b"", _Answer(str(error))
        await stream.send(msgpack.encode(answer))
        for start in range(0, answer.size, SNAPSHOT_CHUNK_BYTES):
            await stream.send(data[start : start + SNAPSHOT_CHUNK_BYTES])


async def _ask(stream: FrameStream, node_id: int, seconds: float) -> Profile:
    """Raises `ConnectionError` or `HttpError`."""
    await stream.send(msgpack.encode(_Wanted(seconds)))
    try:
        answer = msgpack.decode(await _next(stream), type=_Answer)
        if answer.refusal:
            raise _unavailable("overloaded", node_id, answer.refusal)
        data = bytearray()
        while len(data) < answer.size:
            data += await _next(stream)
        return msgpack.decode(data, type=Profile)
    except UNDECODABLE:
        raise ConnectionError("it answered with something else than a profile") from None


async def _next(stream: FrameStream) -> bytes:
    if not (frame := await stream.receive()):
        raise ConnectionError("it closed the stream")
    return frame


def _unavailable(code: str, node_id: int, why: str) -> HttpError:
    return HttpError(503, code, f"no profile of node {node_id}: {why}")
