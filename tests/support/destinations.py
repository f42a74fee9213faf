"""Stores destinations of notifications directly, which saves starting Apprise to check their URLs."""

from aspen.cluster.notifications.core.policy import Record
from aspen.cluster.notifications.destinations import RECORDS, Destinations
from aspen.node import Node
from aspen.state.key_encryption import KeyEncryptor


async def store_destination(node: Node, name: str, failure: str | None = None, url: str = "") -> None:
    """By default, its URL leads nowhere."""
    destinations = Destinations(node.proposer, node.settings, KeyEncryptor(node.cluster_secrets))
    _, stored = await destinations.add(url or f"unusable-{name}", "JSON", name)
    await node.proposer.propose(RECORDS.put(stored.id, Record(failure=failure)))
