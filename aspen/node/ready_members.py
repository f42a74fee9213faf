"""Tells the DNS server which members are ready for HTTPS clients, and where they listen.

Every node decides this for itself, from what the members announce (see `aspen.node.currency`). A dead member
therefore leaves the generated names without an election and without a write, within `NET_MEMBER_TIMEOUT_MS`.
One that is stopped closes its connections, and leaves at once. Nodes can disagree while a link is down, but
each of them lists only members that are ready.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

import lmdb
from msgspec.structs import replace

from aspen.cluster.currency import Currency
from aspen.cluster.level import Process, member_process
from aspen.dns.answer.cluster_records import PublishedNode
from aspen.dns.wire.name import name_from_text
from aspen.errors import StorageError
from aspen.node.base import NodeBase
from aspen.node.currency import NodeCurrency
from aspen.node.network import Network


class ReadyMembers:
    def __init__(self, node: NodeBase, network: Network, currency: NodeCurrency) -> None:
        self._node = node
        self._network = network
        self._currency = currency
        self._processes: dict[int, Process] = {}

    def describe(self, members: Sequence[PublishedNode]) -> Iterator[PublishedNode]:
        """Add their listeners and their readiness to the members, which have only their cluster addresses."""
        with suppress(StorageError, lmdb.Error):  # A damaged store leaves the last known processes.
            self._processes = {member.node_id: self._read_process(member.node_id) for member in members}
        described = [(member, self._processes.get(member.node_id) or Process()) for member in members]
        currency = self._currency.of_members()
        running = self._network.reachable_nodes()
        names = self._node.config.dns_server.acme_names
        served = {name for _, process in described for name in process.https_names}
        for member, process in described:
            # A name for which no member listens yet belongs to all of them, so that it is never empty.
            own_names = (name for name in names if name in process.https_names or name not in served)
            # The incarnation shows that the process which has published its listeners is still running.
            is_listening = bool(process.web_hosts) and (member.public_key, process.incarnation) in running
            yield replace(
                member,
                dns_hosts=process.dns_hosts,
                web_hosts=process.web_hosts or tuple(host for host, _port in member.addresses),
                web_names=tuple(map(name_from_text, own_names)),
                is_ready=is_listening and currency.get(member.node_id) is Currency.CURRENT,
            )

    def _read_process(self, node_id: int) -> Process:
        process = member_process(self._node.settings, node_id)
        if node_id == self._node.node_id and process.incarnation != self._network.incarnation.hex():
            return Process()  # After a restore or a move, it describes another machine.
        return process
