"""The way of every packet that a client publishes, from its request to the log.

1. `Intake.take` collects the packets of one turn of the event loop.
2. `Verifier` checks their size, signature and DNS message.
3. `_judge` compares each with the replica, and asks whether it may be published. The replica only decides
   what is certain: a packet older than its own is refused, and one that it has needs no log entry. All other
   decisions are made when the command is applied, on all members alike.
4. `_publish` proposes them as one command, because an entry costs each member more time than the packet in
   it. Then they are answered, and go to the DHT too.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import NamedTuple, Protocol, cast

from aspen import errors, limits
from aspen.base.tasks import Tasks
from aspen.pkarr.core.packet import MESSAGE_START, SIGNATURE_BYTES, SignedPacket, order
from aspen.pkarr.dht import Stored
from aspen.pkarr.dht_network import Found
from aspen.pkarr.relay.conditions import NO_CONDITIONS, Conditions
from aspen.pkarr.relay.publish_policy import PublishPolicy
from aspen.pkarr.relay.verifier import Verifier
from aspen.state.commands import Command, Rejected
from aspen.state.packets.commands import (
    PacketOutcome,
    PacketPut,
    PacketReplace,
    PacketResult,
    PacketsPut,
    PacketsResult,
    PutCommand,
)
from aspen.state.packets.table import LmdbPackets, PacketClock, PacketLife, PacketRecord, unpublishes
from aspen.state.ports import Consistency, Proposer
from aspen.telemetry.histogram import Histogram
from aspen.telemetry.tracing import CURRENT, Trace


class Submitter(Proposer, Protocol):
    def submit(self, command: Command, trace: Trace, then: Callable[[object], None]) -> None:
        """As `propose`, but `then` gets the result or the error, perhaps at once."""
        ...


class PacketNetwork(Protocol):
    """The DHT, as far as the relay uses it."""

    @property
    def asks(self) -> bool:
        """Whether packets are looked up there."""
        ...

    @property
    def publishes(self) -> bool:
        """Whether packets are published there."""
        ...

    async def resolve(self, public_key: bytes, client: str | None = None, *, anew: bool = False) -> Found:
        """The most recent item found, verified; None if there is none.

        The result may come from a cache unless `anew`. Raises `NetworkError` if there are too many lookups,
        in all or for the client, or if no node answers.
        """
        ...

    def served(self, public_key: bytes) -> None:
        """The replica's packet was served. Once its TTL has passed, look for a more recent one."""
        ...

    def publish(self, packet: SignedPacket, *, is_renewal: bool) -> None:
        """Queue a packet for publication. It is dropped if a more recent one follows or the queue is full.

        `is_renewal`: its records were stored before, so packets with new records go first.
        """
        ...

    async def report(self, packet: SignedPacket, wait_s: float) -> Stored:
        """What the DHT has done with a packet that was just queued, after `wait_s` at the latest."""
        ...


class Age(Enum):
    """A packet compared with the one that the replica has under its key."""

    NEWER = auto()
    SIGNED_AGAIN = auto()
    """Newer, but its records are the same."""
    KNOWN = auto()
    """The same packet, published so recently that its lifetime needs no renewal."""
    OLDER = auto()


class Put(NamedTuple):
    public_key: bytes
    payload_untrusted: bytes
    address: str
    """The client's IP address, also behind a trusted proxy."""
    client: str | None
    """Whose rate limits it counts for."""
    conditions: Conditions
    trace: Trace
    answer: Callable[[Exception | None], None]
    """Called once, in a later turn: with None if the packet is replicated."""


_Verified = tuple[Put, SignedPacket]


class Intake:
    """Each request has one packet here, so the bound of requests is that of packets."""

    def __init__(
        self,
        proposer: Submitter,
        packets: LmdbPackets,
        policy: PublishPolicy,
        network: PacketNetwork | None,
        verifier: Verifier,
        *,
        life: PacketLife,
        clock: PacketClock,
        future_ms: int,
    ) -> None:
        """`future_ms`: how far a timestamp may be ahead of this node's clock."""
        self._proposer = proposer
        self._packets = packets
        self.policy, self.network, self.life = policy, network, life
        self._clock = clock
        self._future_ms = future_ms
        self._repeat_delay = RepeatDelay()
        self._arrived: list[Put] = []
        self._new: list[_Verified] = []
        self._renewals: list[_Verified] = []
        """Packets with the stored records, which wait to share an entry (`RepeatDelay`)."""
        self._has_entry = False
        self._timer: asyncio.TimerHandle | None = None
        self._verifier = verifier
        self._tasks = Tasks()
        self.stages = {name: Histogram() for name in ("receive", "verify", "replicate")}
        """Of PUTs: until the body has arrived; its checks; until it is on a majority's disks and applied."""
        self.outcomes: Counter[str] = Counter()
        """Of PUTs: `stored`, `known` (this packet was stored already), or the code of an error."""

    async def close(self) -> None:
        await self._verifier.close()
        self._new.clear()
        self._renewals.clear()
        await self._tasks.stop()

    def wall_us(self) -> int:
        return self._clock.wall_ms() * 1_000

    def count(self, error: Exception) -> None:
        if isinstance(error, errors.AspenError):
            self.outcomes[getattr(error, "code", "failed")] += 1

    def take(self, put: Put) -> None:
        put.trace.received_s = time.monotonic()
        if not self._arrived:
            asyncio.get_running_loop().call_soon(self._verify)
        self._arrived.append(put)

    def _verify(self) -> None:
        puts, self._arrived = self._arrived, []
        # In parts, so that the first are replicated while the others are verified.
        for start in range(0, len(puts), limits.PKARR_VERIFIED_TOGETHER):
            some = puts[start : start + limits.PKARR_VERIFIED_TOGETHER]
            self._verifier.verify([put[:2] for put in some], partial(self._judge, some))

    def _judge(self, puts: Sequence[Put], packets: Sequence[SignedPacket | Exception]) -> None:
        now_s, now_us = time.monotonic(), self.wall_us()
        may_share = self._has_leader()
        has_renewal_task = bool(self._renewals)
        delay_ms = 0
        has_lists: bool | None = None
        for put, packet in zip(puts, packets, strict=True):
            trace = put.trace
            self.stages["receive"].note(trace.received_s - trace.began_s)
            try:
                if isinstance(packet, Exception):
                    raise packet
                trace.verified_s = now_s
                self.stages["verify"].note(now_s - trace.received_s)
                has_lists = self.policy.has_lists() if has_lists is None else has_lists
                age = self._admit(put, packet, now_us, has_lists)
            except Exception as error:
                self._refuse(put, error)
                continue
            if age is Age.KNOWN:
                if self.network is not None:
                    self.network.publish(packet, is_renewal=True)  # the DHT may have lost it
                self.outcomes["known"] += 1
                put.answer(None)
            elif age is Age.SIGNED_AGAIN:
                self._renewals.append((put, packet))
                delay_ms = self._repeat_delay.next_ms(now_us // 1_000)
            elif may_share and _fits_shared_entry(put, packet):
                self._new.append((put, packet))
            else:
                self._tasks.start(self._publish_alone(put, packet, age))
        if self._renewals and not has_renewal_task:
            self._tasks.start(self._publish_renewals(delay_ms))
        # While an entry is under way, new packets wait for it, but not long, and so share a larger one.
        if not self._has_entry or len(self._new) + limits.PKARR_VERIFIED_TOGETHER > limits.PKARR_PUT_BATCH:
            self._publish_new()
        elif self._new and self._timer is None:
            wait_s = limits.PKARR_ENTRY_WAIT_MS / 1_000
            self._timer = asyncio.get_running_loop().call_later(wait_s, self._publish_new)

    async def _publish_renewals(self, delay_ms: int) -> None:
        """Propose all renewals that have arrived by the end of the delay, so that they share one write."""
        await asyncio.sleep(delay_ms / 1_000)
        group = self._renewals
        self._renewals = []
        shared: list[_Verified] = []
        for put, packet in group:
            if self._has_leader() and _fits_shared_entry(put, packet):
                shared.append((put, packet))
            else:
                self._tasks.start(self._publish_alone(put, packet, Age.SIGNED_AGAIN))
        for start in range(0, len(shared), limits.PKARR_PUT_BATCH):
            self._publish(shared[start : start + limits.PKARR_PUT_BATCH], Age.SIGNED_AGAIN)

    def _has_leader(self) -> bool:
        """Without one no entry is shared: a write that waits is dropped when its own client leaves."""
        return self._proposer.freshness().leader_id != 0

    def _publish_new(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        group, self._new, self._timer = self._new, [], None
        self._has_entry = bool(group)
        if group:
            self._publish(group, Age.NEWER)

    def _admit(self, put: Put, packet: SignedPacket, now_us: int, has_lists: bool) -> Age:
        """Raises the `AspenError` to answer with."""
        self._check_future(packet, now_us)
        stored = self._packets.get(put.public_key)
        age = Age.NEWER if stored is None else self._age(packet, stored, now_us // 1_000)
        # If the client names the packet to be replaced, the cluster decides.
        is_refused = age is Age.OLDER and not put.conditions.name_packets
        # What needs no write doesn't count against rate limits.
        writer = None if is_refused or age is Age.KNOWN else put.client
        self.policy.check(
            put.public_key, adds_key=stored is None, address=put.address, writer=writer, has_lists=has_lists
        )
        if stored is not None and is_refused:
            raise _older(stored.timestamp_us)
        return age

    def _publish(self, group: Sequence[_Verified], age: Age) -> None:
        """Propose one command. A task would cost a lone PUT a tenth of its time."""
        pairs = tuple([put[:2] for put, _ in group])
        # If it has to wait for a leader, the driver drops it when its only client leaves.
        common = Trace("", False, time.monotonic(), client=None if group[1:] else group[0][0].trace.client)
        plain: PutCommand = PacketsPut(pairs) if len(pairs) > 1 else PacketPut(*pairs[0])
        addresses = [put.address for put, _ in group] if age is Age.NEWER else []
        command = self.policy.admission.with_sources(plain, addresses)
        self._proposer.submit(command, common, partial(self._applied, group, age, common))

    def _applied(self, group: Sequence[_Verified], age: Age, common: Trace, result: object) -> None:
        if isinstance(result, errors.LevelTooLow) and len(group) > 1:
            for each in group:
                self._publish([each], age)
            return
        results = result.results if isinstance(result, PacketsResult) else [result] * len(group)
        failures = [_failure(each) for each in results]
        self.stages["replicate"].note(time.monotonic() - common.began_s, failures.count(None))
        for (put, packet), failure in zip(group, failures, strict=True):
            put.trace.queued_s, put.trace.written = common.queued_s, common.written
            self._answer(put, packet, age, failure)
        if age is Age.NEWER:
            self._publish_new()

    async def _publish_alone(self, put: Put, packet: SignedPacket, age: Age) -> None:
        CURRENT.set(put.trace)
        began_s = time.monotonic()
        try:
            await self._replicate(packet, put.conditions, put.address)
        except Exception as error:
            self._refuse(put, error)
        else:
            self.stages["replicate"].note(time.monotonic() - began_s)
            self._answer(put, packet, age, None)

    def _answer(self, put: Put, packet: SignedPacket, age: Age, failure: Exception | None) -> None:
        if failure is not None:
            self._refuse(put, failure)
            return
        if self.network is not None:
            self.network.publish(packet, is_renewal=age is Age.SIGNED_AGAIN)
        self.outcomes["stored"] += 1
        put.answer(None)

    def _refuse(self, put: Put, error: Exception) -> None:
        self.count(error)
        put.answer(error)

    def _check_future(self, packet: SignedPacket, now_us: int) -> None:
        ahead_us = packet.timestamp_us - now_us
        if ahead_us > self._future_ms * 1_000:
            raise errors.PacketError(
                "timestamp",
                f"the packet's timestamp is {ahead_us // 1_000_000} seconds ahead of this node's clock; "
                f"at most {self._future_ms // 1_000} are accepted",
            )

    def _age(self, packet: SignedPacket, stored: PacketRecord, now_ms: int) -> Age:
        new, old = order(packet.payload), stored.order
        if new < old:
            return Age.OLDER
        if new == old and now_ms - stored.received_at_ms < self.life.renew_ms(stored):
            return Age.KNOWN
        has_same_records = not stored.tombstone and stored.payload[MESSAGE_START:] == packet.message
        return Age.SIGNED_AGAIN if has_same_records else Age.NEWER

    async def _replicate(self, packet: SignedPacket, conditions: Conditions, address: str) -> None:
        """Raises `HttpError` 409 if a more recent packet is stored, 412 if a condition doesn't hold."""
        key, payload = packet.public_key, packet.payload
        if not conditions.name_packets:
            result = await self._propose(PacketPut(key, payload, conditions.unless_after_us), address)
            if result.outcome is PacketOutcome.MODIFIED:
                reason = "a packet later than If-Unmodified-Since is stored under this key"
                raise _modified(reason, result.timestamp_us)
            return
        # The conditions are checked against this replica, and the command names the packet found there. If
        # another one is stored when the command is applied, they are checked again.
        is_current = False
        while True:
            stored = self._packets.get(key)
            stored_us = 0 if stored is None else stored.timestamp_us
            # If this packet is already stored, it was published before, and its conditions held then.
            if stored is None or order(payload) != stored.order:
                reason = conditions.failure(stored, self.live(stored) is not None)
                if reason and not is_current:
                    await self._proposer.barrier(Consistency.CONSISTENT)
                    is_current = True
                    continue
                if reason:
                    raise _modified(reason, stored_us)
                if stored is not None and order(payload) < stored.order:
                    raise _older(stored_us)
            replaced = b"" if stored is None else stored.payload[:SIGNATURE_BYTES]
            try:
                result = await self._propose(PacketReplace(key, payload, replaced), address)
            except errors.LevelTooLow:
                # Older members compare timestamps only, which nearly always gives the same result.
                result = await self._propose(PacketPut(key, payload, stored_us), address)
            if result.outcome is not PacketOutcome.MODIFIED:
                return
            is_current = True  # this replica has applied the command

    async def _propose(self, command: PacketPut | PacketReplace, address: str) -> PacketResult:
        """The command's result, unless it is an error."""
        result = await self._proposer.propose(self.policy.admission.with_sources(command, [address]))
        if (failure := _failure(result)) is not None:
            raise failure
        return cast(PacketResult, result)

    def live(self, stored: PacketRecord | None) -> PacketRecord | None:
        """The stored packet; None if it is unpublished or expired."""
        if stored is None or stored.tombstone or self.life.is_over(stored, self._clock):
            return None
        return stored

    # --- packets from the DHT -----------------------------------------------------------------

    async def take_found(self, packet: SignedPacket) -> None:
        """Replicate a packet from the DHT under the rules of a PUT.

        Raises `AspenError` if they refuse it, or if it can't be proposed now.
        """
        self._check_future(packet, self.wall_us())
        stored = self._packets.get(packet.public_key)
        self.policy.check(packet.public_key, adds_key=stored is None)
        if stored is None or order(packet.payload) > stored.order:
            put = PacketPut(packet.public_key, packet.payload)
            await self._proposer.propose(self.policy.admission.with_sources(put, []))

    def admits(self, public_key: bytes) -> bool:
        """Whether a key may publish. If not, its packets aren't fetched from the DHT either."""
        try:
            self.policy.check(public_key)
        except errors.HttpError:
            return False
        return True


class RepeatDelay:
    """Delays packets that repeat the stored records under a new signature, so that several share one write.

    iroh's endpoints sign their packet again every five minutes, changed or not. Each of them must go into the
    log: otherwise an older packet with other records could arrive late and win, a client's next `If-Match`
    would name a timestamp that isn't stored, and other nodes would keep the packet before. But the records
    served don't change, so these packets can wait.
    """

    def __init__(self) -> None:
        self._last_ms = 0

    def next_ms(self, now_ms: int) -> int:
        """How long to delay a packet that has arrived now: not at all if none came shortly before, else until
        the next multiple of `PKARR_TOGETHER_MS`, which is the same moment on all nodes."""
        is_alone = now_ms - self._last_ms >= limits.PKARR_TOGETHER_MS
        self._last_ms = now_ms
        return 0 if is_alone else -now_ms % limits.PKARR_TOGETHER_MS


def _fits_shared_entry(put: Put, packet: SignedPacket) -> bool:
    client = put.trace.client
    return (
        put.conditions == NO_CONDITIONS
        and not unpublishes(packet.payload)  # watchers are told of one kind of change for each entry
        and not put.trace.carried  # the log has one request id for each entry
        and not (client is not None and client.has_closed())  # the proposer looks closer
    )


def _failure(result: object) -> Exception | None:
    if isinstance(result, Exception):
        return result
    if isinstance(result, PacketResult):
        return _older(result.timestamp_us) if result.outcome is PacketOutcome.OLDER else None
    if isinstance(result, Rejected):
        return errors.HttpError(400, "rejected", result.reason)
    return errors.InvariantViolation("the result is that of another command")


def _older(stored_us: int) -> errors.HttpError:
    reason = "a more recent packet is stored under this key, or was deleted"
    return errors.HttpError(409, "older", reason, details={"stored_timestamp_us": stored_us})


def _modified(reason: str, stored_us: int) -> errors.HttpError:
    return errors.HttpError(412, "modified", reason, details={"stored_timestamp_us": stored_us})
