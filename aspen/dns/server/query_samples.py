"""Samples UDP replies in a worker and sends them to the node process for the query log.

Each datagram is one `Sample` in MessagePack.
"""

from __future__ import annotations

import socket
from typing import Final, NamedTuple

import msgspec

from aspen.dns.answer.client_subnet import echoed_subnet
from aspen.dns.answer.views import Subnet
from aspen.dns.server.datagrams import SLOT_BYTES, Datagrams
from aspen.dns.wire.message import FLAG_QR, FLAGS_OFFSET, QUESTION_FIXED_BYTES
from aspen.dns.wire.name import HEADER_BYTES
from aspen.limits import DNS_NAME_BYTES, QUERY_SAMPLES_PER_S

SAMPLE_BYTES: Final = HEADER_BYTES + DNS_NAME_BYTES + QUESTION_FIXED_BYTES
"""Enough bytes for the header and question of any reply."""


class Sample(NamedTuple):
    client: bytes
    subnet: Subnet | None
    """The Client Subnet option, if that has selected the views."""
    reply_bytes: int
    reply_start: bytes


_DECODER: Final = msgspec.msgpack.Decoder(Sample)


class QuerySampler:
    """Sends one in `sample_interval` replies to a socket, up to `QUERY_SAMPLES_PER_S` per second."""

    def __init__(self, sock: socket.socket, sample_interval: int) -> None:
        self._socket = sock
        self._sample_interval = sample_interval
        self._until_next_sample = sample_interval
        self._budget = QUERY_SAMPLES_PER_S

    def sample_batch(self, datagrams: Datagrams, count: int) -> None:
        """Sample a batch of `count` datagrams that has just been answered."""
        self._until_next_sample -= count
        while self._until_next_sample <= 0:
            # A countdown of 0 means that the last slot is due, -1 the slot before it, and so on.
            slot = count - 1 + self._until_next_sample
            self._until_next_sample += self._sample_interval
            start = slot * SLOT_BYTES
            # A slot without the QR flag still holds its query, which wasn't answered.
            if self._budget > 0 and datagrams.area[start + FLAGS_OFFSET] & FLAG_QR:
                self._budget -= 1
                reply = datagrams.area[start : start + datagrams.reply_sizes[slot]]
                try:
                    self._socket.send(msgspec.msgpack.encode(take_sample(datagrams.client(slot), reply)))
                except OSError:
                    pass  # The node process is busy. Losing a sample is acceptable.

    def tick(self) -> None:
        """Reset the rate limit. Call this once per second."""
        self._budget = QUERY_SAMPLES_PER_S


def take_sample(client: bytes, reply: bytes) -> Sample:
    return Sample(client, echoed_subnet(reply), len(reply), reply[:SAMPLE_BYTES])


def read_sample(datagram: bytes) -> Sample:
    return _DECODER.decode(datagram)
