"""Answers from a node's store in the two ways that must agree: as a UDP worker, and by the pipeline."""

from aspen.dns.answer.respond import DnsTransport, answer
from aspen.dns.answer.templates import Templates
from aspen.node import Node
from aspen.state.zones.reader import SharedSnapshotZones
from aspen.state.zones.view_reader import ViewReader


class ViewTemplates:
    """The templates that a worker keeps for the views of one client."""

    def __init__(self, node: Node, client: bytes) -> None:
        self._context = node.dns.context
        self._client = client
        self._zones = SharedSnapshotZones(node.zones.store)
        self._source = ViewReader(self._zones, is_shared=True)
        views = self._source.begin().for_address(client)
        self._templates = Templates(self._context._replace(view_source=self._source).seen_by(views))

    def release(self) -> None:
        """End the read transaction, as a worker does after a change."""
        self._source.release()
        self._zones.release()
        self._templates.invalidate_zones(origins_changed=False)

    def assert_matches_pipeline(self, query: bytes) -> bool:
        """Return True if a template has answered the query."""
        self._source.begin()
        reply = self._templates.answer(query)
        if reply is not None:
            assert query[:2] + reply == answer(query, self._context, DnsTransport.UDP, self._client).message
        return reply is not None
