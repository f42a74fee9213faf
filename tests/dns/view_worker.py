"""Answers from a node's store in the two ways that must agree: as a UDP worker, and by the pipeline."""

from aspen.dns.answer.respond import DnsTransport, answer
from aspen.dns.cache.responder import Responder
from aspen.nameserver.udp_answers import UdpAnswers
from aspen.node import Node
from aspen.state.zones.reader import SharedSnapshotZones
from aspen.state.zones.view_reader import ViewReader
from tests.support.dns.cached_replies import PipelineWatch, decoded


class ViewWorker:
    """A worker that gets the queries of one client."""

    def __init__(self, node: Node, client: bytes) -> None:
        self._context = node.dns.context
        self._client = client
        self._zones = SharedSnapshotZones(node.zones.store)
        self._source = ViewReader(self._zones, is_shared=True)
        responder = Responder(self._context._replace(view_source=self._source), is_notified=True)
        self._answers = UdpAnswers(responder)

    def release(self) -> None:
        """End the read transaction, as a worker does after a change."""
        self._source.release()
        self._zones.release()

    def assert_matches_pipeline(self, query: bytes) -> bool:
        """Return True if the cache has answered the query."""
        watch = PipelineWatch(self._answers.responder)
        reply = self._answers.reply_to(query, self._client)
        assert decoded(reply) == decoded(answer(query, self._context, DnsTransport.UDP, self._client).message)
        return not watch.has_run
