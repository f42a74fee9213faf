"""Profiles this node or any other member, for `aspen cluster profile`.

A node's admin routes are often reachable only from its own machine, so other members are profiled over a
dedicated node-to-node protocol, `aspen-profile/1`. The client opens a stream and sends the duration. The
server replies with a header, followed by the profile. Only members of the same cluster may connect.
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
from msgspec.structs import astuple

from aspen.base.files import DECODE_ERRORS
from aspen.base.limits import NET_DIAL_MS, PROFILE_FETCH_TIMEOUT_MS, PROFILE_MAX_MS, SNAPSHOT_CHUNK_BYTES
from aspen.base.telemetry.profiler import Profile, profile
from aspen.cluster.routes import add_profile
from aspen.errors import ControlPlaneError, HttpError
from aspen.http.server.listeners import HttpServer
from aspen.node.base import NodeBase, Part
from aspen.node.network import Network
from aspen.peers.channel import Service
from aspen.peers.endpoint import ALPN_PROFILE
from aspen.peers.handshake import AuthenticatedPeer
from aspen.peers.streams import FrameStream

# Maximum size of a profile sent between members.
_PROFILE_BYTES: Final = 32 * 1_048_576


class _Request(msgspec.Struct, frozen=True, array_like=True):
    seconds: Annotated[float, msgspec.Meta(gt=0, le=PROFILE_MAX_MS / 1000)]


class _ResponseHeader(msgspec.Struct, frozen=True, array_like=True):
    """The response header. Unless `refusal` is set, it is followed by `size` bytes of profile data."""

    refusal: str = ""
    size: Annotated[int, msgspec.Meta(ge=0, le=_PROFILE_BYTES)] = 0


class _SentProfile(Profile, frozen=True):
    """A profile as members send it to each other."""

    sampling_rounds: int = msgspec.field(name="looks")


_TOO_LARGE: Final = "the profile is too large to send: use fewer seconds, or query that node directly"


class NodeProfiles(Part):
    def __init__(self, node: NodeBase, network: Network) -> None:
        super().__init__(node)
        self._consensus = node.consensus
        self._network = network
        service = Service(alpn=ALPN_PROFILE, hello=network.hello, admit=self.admit, on_stream=self._serve)
        network.endpoint.serve(service)
        self._is_profiling = False
        self._outstanding: Counter[bytes] = Counter()
        """The number of outstanding requests to each other node, by endpoint ID."""

    def routes(self, http: HttpServer) -> None:
        add_profile(http.router, self.profile)

    def on_members_changed(self) -> None:
        self._network.endpoint.channel(ALPN_PROFILE).recheck(self.admit)

    async def profile(self, node_id: int | None, seconds: float) -> Profile:
        """Profile a member, by default this node. Raises `HttpError` or `ControlPlaneError`."""
        if node_id is None or node_id == self._consensus.node_id:
            return await self._profile_self(seconds)
        endpoint_id = self._consensus.endpoint_id_for(node_id)
        if endpoint_id is None or self._consensus.roster.member(node_id) is None:
            raise ControlPlaneError.UnknownNode(f"node {node_id} is not a member")
        channel = self._network.endpoint.channel(ALPN_PROFILE)
        self._outstanding[endpoint_id] += 1
        try:
            async with asyncio.timeout(seconds + PROFILE_FETCH_TIMEOUT_MS / 1000):
                with closing(await channel.open_stream(endpoint_id)) as stream:
                    return await _request_profile(stream, node_id, seconds)
        except TimeoutError:
            raise _profile_error("unavailable", node_id, "it did not respond in time") from None
        except ConnectionError as error:
            raise _profile_error("unavailable", node_id, str(error)) from None
        finally:
            self._outstanding[endpoint_id] -= 1
            if not self._outstanding[endpoint_id]:
                del self._outstanding[endpoint_id]
                channel.hang_up(endpoint_id)

    async def _profile_self(self, seconds: float) -> Profile:
        if self._is_profiling:
            raise _profile_error("overloaded", self._consensus.node_id, "another profile is in progress")
        self._is_profiling = True
        stop = threading.Event()
        try:
            workers = self.node.early_start.workers
            pids = {"node": os.getpid()}
            if workers is not None:
                pids |= {f"worker {number}": pid for number, pid in enumerate(workers.pids, 1)}
            return await asyncio.to_thread(profile, seconds, stop, pids)
        finally:
            stop.set()  # End the sampling thread if we were cancelled, for example on shutdown.
            self._is_profiling = False

    # --- server side --------------------------------------------------------------------------

    def admit(self, peer: AuthenticatedPeer) -> str | None:
        """Return None for a member, or the error code with which to reject the peer."""
        roster = self._consensus.roster
        member = roster.by_endpoint(peer.endpoint_id)
        if member is None or member.node_id != peer.node_id or peer.cluster_id != roster.cluster_id:
            return "not_admitted"
        return None

    async def _serve(self, _peer: AuthenticatedPeer, stream: FrameStream) -> None:
        frame = await asyncio.wait_for(stream.receive(), NET_DIAL_MS / 1000)
        try:
            request = msgpack.decode(frame or b"", type=_Request)
        except DECODE_ERRORS:
            raise ConnectionError("invalid profile request") from None
        try:
            data = msgpack.encode(_SentProfile(*astuple(await self._profile_self(request.seconds))))
            if len(data) <= _PROFILE_BYTES:
                header = _ResponseHeader(size=len(data))
            else:
                header = _ResponseHeader(refusal=_TOO_LARGE)
        except HttpError as error:
            data = b""
            header = _ResponseHeader(refusal=str(error))
        await stream.send(msgpack.encode(header))
        # A profile can be many megabytes, so send it in chunks. The chunk size of snapshots suits it too.
        for start in range(0, header.size, SNAPSHOT_CHUNK_BYTES):
            await stream.send(data[start : start + SNAPSHOT_CHUNK_BYTES])


async def _request_profile(stream: FrameStream, node_id: int, seconds: float) -> Profile:
    """Request a profile over an open stream. Raises `ConnectionError` or `HttpError`."""
    await stream.send(msgpack.encode(_Request(seconds)))
    try:
        header = msgpack.decode(await _receive_frame(stream), type=_ResponseHeader)
        if header.refusal:
            raise _profile_error("overloaded", node_id, header.refusal)
        data = bytearray()
        while len(data) < header.size:
            data += await _receive_frame(stream)
        return Profile(*astuple(msgpack.decode(data, type=_SentProfile)))
    except DECODE_ERRORS:
        raise ConnectionError("its response is not a valid profile") from None


async def _receive_frame(stream: FrameStream) -> bytes:
    if not (frame := await stream.receive()):
        raise ConnectionError("it closed the stream")
    return frame


def _profile_error(code: str, node_id: int, reason: str) -> HttpError:
    return HttpError(503, code, f"can't profile node {node_id}: {reason}")
