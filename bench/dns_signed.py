"""Signs the benchmark's zone with Aspen, and exports it as a zone file for the other servers."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from aspen.dns.wire.name import name_to_text
from aspen.identity import ClusterSecrets
from aspen.operations.zone_data import PolicyChange
from aspen.state.commands import Command, Result, encode_command
from aspen.state.key_encryption import KeyEncryptor
from aspen.state.level import CLUSTER_SETTING, LEVEL
from aspen.state.machine import Machine
from aspen.state.ports import Consistency, Freshness
from aspen.state.settings import SettingPut
from aspen.state.store.environment import Store
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.commit import ZoneCommitter


class _Applier:
    """A `Proposer` that applies commands immediately, without Raft."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._machine = Machine(store)
        self._index = 1

    async def propose(self, command: Command) -> Result:
        self._index += 1
        with self._store.write() as txn:
            self._machine.begin(txn)
            now_ms = time.time_ns() // 1_000_000
            result = self._machine.apply(txn, self._index, now_ms, encode_command(command))
            self._machine.end(txn)
        return result

    async def barrier(self, consistency: Consistency) -> None:
        pass

    def freshness(self) -> Freshness:
        return Freshness(self._index, 1, 0)


async def zone_changes(store: Store) -> ZoneCommitter:
    """Return an object that changes the zones in a store as a node would."""
    proposer = _Applier(store)
    await proposer.propose(SettingPut(CLUSTER_SETTING, str(LEVEL).encode()))
    encryptor = KeyEncryptor(ClusterSecrets.of(["a secret of the benchmark, long enough"]))
    return ZoneCommitter(proposer, LmdbZones(store), encryptor, time.time)


def sign(store: Store, apex: bytes, policy: PolicyChange, file: Path) -> None:
    """Sign a zone as `aspen zone secure` does, and write its records to a file."""

    async def secure() -> None:
        changes = await zone_changes(store)
        await changes.signing.sign(apex, policy)

    asyncio.run(secure())
    zone = LmdbZones(store).get(apex)
    if zone is None or zone.signed is None:
        raise RuntimeError("the zone isn't signed")
    with open(file, "w") as out:
        for owner, node in zone.walk_served():
            for rrtype, rrset in node.items():
                for rdata in rrset.rdatas:  # Use the generic syntax of RFC 3597 §5.
                    data = f"\\# {len(rdata)} {rdata.hex()}"
                    out.write(f"{name_to_text(owner)} {rrset.ttl} IN TYPE{rrtype} {data}\n")
