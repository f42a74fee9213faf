"""Loads a node's identity key, and rotates it while the cluster is running.

A rotation takes two commands in the Raft log. First the node announces its next key, so that all members
accept both keys. Then it restarts with the new key and proposes to retire the old key. Both keys are on disk
until the restart, so a node that is killed at any point comes back with a key that the others accept.
"""

from __future__ import annotations

import asyncio
import os
from typing import Final

import structlog

from aspen.base.files import sync_directory
from aspen.cluster.routes import add_rotation
from aspen.config import ClusterBootstrapConfig
from aspen.errors import ControlPlaneError
from aspen.http.server.listeners import HttpServer
from aspen.identity import Identity
from aspen.node.base import Part
from aspen.operations.cluster_types import Rotated
from aspen.raft.shell.storage import RaftStorage
from aspen.state.store.environment import Store

log = structlog.get_logger("aspen.node")

# After the restart, the node retries replacing its old key in the membership at this interval.
_IDENTITY_RETRY_MS: Final = 1_000
# The restart is delayed by this long, so that the HTTP response can be sent first.
_RESTART_PAUSE_MS: Final = 500

IDENTITY_FILE: Final = "identity.key"
NEXT_FILE: Final = "identity.key.next"


def load_node_identity(config: ClusterBootstrapConfig, store: Store) -> Identity:
    """Load the node's key, switching to the next key if the membership lists it. Raises `IdentityError`."""
    if config.iroh.secret_key is not None:
        return Identity.from_hex(config.iroh.secret_key)
    data_dir = config.data_path
    file = data_dir / IDENTITY_FILE
    next_file = data_dir / NEXT_FILE
    current = Identity.load_or_create(file)
    if not next_file.exists():
        return current
    successor = Identity.load(next_file)
    storage = RaftStorage(store)
    key_owner = storage.roster.by_endpoint(successor.endpoint_id)
    if storage.node is None or key_owner is None or key_owner.node_id != storage.node.node_id:
        return current  # This node has not applied a command that announces the next key.
    # Update the store before renaming the file. If the node is killed in between, it repeats both steps.
    storage.change_key(storage.node.node_id, successor.endpoint_id)
    os.replace(next_file, file)
    sync_directory(data_dir)
    log.info("identity_changed", was=current.z32, endpoint_id=successor.z32)
    return successor


class IdentityRotation(Part):
    wants_restart = False
    """Whether the node is stopping in order to restart with its next key."""

    async def start(self) -> None:
        self.run_in_background(self._finish_rotation(), "adoption of the identity")

    def routes(self, http: HttpServer) -> None:
        add_rotation(http.router, self.rotate)

    async def rotate(self, timeout_ms: int) -> Rotated:
        """Generate a new key, add it to the membership, transfer leadership away, and stop the node.

        Raises a subclass of `ControlPlaneError`.
        """
        consensus = self.node.consensus
        if self.node.config.iroh.secret_key is not None:
            raise ControlPlaneError.InvalidRequest(
                "this node's key is set by iroh.secret_key; to change it, see docs/how-to/rotate-secrets.md"
            )
        member = consensus.roster.member(consensus.node_id)
        if member is None:
            raise ControlPlaneError.NotInitialized("this node is not a member of a cluster")
        if member.endpoint_id != consensus.endpoint_id:
            # The node already runs with the new key from the last rotation, which the membership still lists
            # as its next key. Announcing a third key would overwrite that entry, and the other members would
            # then reject the node.
            reason = "the previous key rotation isn't finished: try again soon"
            raise ControlPlaneError.Failed(reason)
        next_file = self.node.config.data_path / NEXT_FILE
        successor = await asyncio.to_thread(Identity.load_or_create, next_file)
        await consensus.control.announce_key(consensus.node_id, successor.endpoint_id, timeout_ms)
        await consensus.control.resign_leadership(timeout_ms)
        log.info("next_identity_announced", endpoint_id=self.node.identity.z32, next=successor.z32)
        self.wants_restart = True
        asyncio.get_running_loop().call_later(_RESTART_PAUSE_MS / 1000, self.node.parts.close_soon)
        return Rotated(consensus.node_id, self.node.identity.z32, successor.z32)

    async def _finish_rotation(self) -> None:
        """Complete a rotation: if this node is running with its next key, make that its only key."""
        consensus = self.node.consensus
        while (member := consensus.roster.member(consensus.node_id)) is not None:
            if member.endpoint_id == consensus.endpoint_id:
                return
            try:
                await consensus.control.adopt_key(consensus.node_id, consensus.endpoint_id)
                log.info("identity_adopted")
            except ControlPlaneError as error:
                log.info("identity_adoption_postponed", reason=str(error))
                await asyncio.sleep(_IDENTITY_RETRY_MS / 1000)
