"""Compares the replies of the cache with those of the pipeline, and finds out which of them has answered."""

from aspen.base.networks import UNKNOWN_ADDRESS
from aspen.dns.answer.respond import DnsTransport, answer
from aspen.dns.cache.responder import Responder
from aspen.dns.wire.message import (
    parse_ordinary_query,
    read_question,
    read_record,
    section_counts,
    uncompressed_rdata,
)
from aspen.dns.wire.name import HEADER_BYTES


def decoded(reply: bytes | None) -> list | None:
    """Return everything about a reply but its compression. dnspython would ignore order and letter case."""
    if reply is None:
        return None
    question = read_question(reply)
    parts: list = [reply[:HEADER_BYTES], question]
    offset = HEADER_BYTES + len(question)
    for _ in range(sum(section_counts(reply)[1:])):
        record = read_record(reply, offset)
        rdata = uncompressed_rdata(reply, record)
        parts.append((record.owner, record.rrtype, record.rrclass, record.ttl, rdata))
        offset = record.rdata_end
    assert offset == len(reply)
    return parts


def is_same_reply(first: bytes | None, second: bytes | None) -> bool:
    return first == second or decoded(first) == decoded(second)


class PipelineWatch:
    """Tells whether a responder has run the pipeline for an ordinary query since this object was created.

    The responder's `outcome` doesn't distinguish a filled frame from the pipeline, and a compiled function
    can't be replaced. So this leaves a mark in the list of reads, which each run of the pipeline clears.
    """

    def __init__(self, responder: Responder) -> None:
        self._reads = responder._reads
        self._reads[PipelineWatch] = None

    @property
    def has_run(self) -> bool:
        return PipelineWatch not in self._reads


def skips_pipeline(responder: Responder, query: bytes, client: bytes = UNKNOWN_ADDRESS) -> bool:
    """Check the UDP reply against the pipeline's, and return True if the cache has answered by itself."""
    parsed = parse_ordinary_query(query)
    watch = PipelineWatch(responder)
    reply = responder.answer(query, parsed, DnsTransport.UDP, client)
    responder.end_batch()
    assert is_same_reply(reply, answer(query, responder.context, DnsTransport.UDP, client).message), query
    return parsed is not None and not watch.has_run
