"""Fast answers for names under keys, from origins that are signed while answering.

The pipeline's reply is kept with the packet that it was made from. It is sent again until the packet changes
or a signature is to be replaced.
"""

from __future__ import annotations

from typing import NamedTuple

from aspen.base.z32 import KEY_CHARS, decode_key
from aspen.dns.answer.lookup import View, packet_of
from aspen.dns.answer.packet_answers import READY_VERSION, find_answer
from aspen.dns.answer.respond import DnsTransport, answer
from aspen.dns.wire.message import ID_BYTES
from aspen.dns.wire.name import HEADER_BYTES
from aspen.dns.wire.networks import UNKNOWN
from aspen.errors import IdentityError
from aspen.limits import DNSSEC_ONLINE_REPLIES, DNSSEC_ONLINE_STEP_S


class _Form(NamedTuple):
    """What queries have in common that differ in id and key only."""

    relative: bytes
    qtype: int
    tail_bytes: int
    """Behind the question."""


class _Kept(NamedTuple):
    public_key: bytes
    answers: bytes | None
    """Of the packet."""
    until_s: int
    head: bytes
    """The header without its id."""
    tail: bytes
    """What follows the question."""


class SignedKeyAnswers:
    def __init__(self, view: View) -> None:
        self._view = view
        self._forms: dict[bytes, _Form] = {}
        self._kept: dict[tuple[bytes, bytes], _Kept] = {}
        self.public_key = b""
        """Of the packet that the last answer was made from."""

    def clear(self) -> None:
        self._forms.clear()
        self._kept.clear()

    def learn(self, around: bytes, relative: bytes, qtype: int, tail_bytes: int) -> None:
        """Answer such queries from now on. `around` are their octets without id and key; the data of the type
        has no names."""
        self._forms[around] = _Form(relative, qtype, tail_bytes)

    def find(self, around: bytes, query: bytes, key_at: int) -> bytes | None:
        """The reply without its id; None for what the pipeline is to answer."""
        label = query[key_at + 1 : key_at + 1 + KEY_CHARS].lower()
        kept = self._kept.get((around, label))
        view = self._view
        # A reply that seems to last longer than a step was signed before the clock went back.
        if kept is not None and 0 < kept.until_s - view.status.now_s <= DNSSEC_ONLINE_STEP_S:
            answers = packet_of(view, kept.public_key)
            if answers == kept.answers:
                self.public_key = kept.public_key
                question = query[HEADER_BYTES : len(query) - self._forms[around].tail_bytes]
                return kept.head + question + kept.tail
        form = self._forms.get(around)
        return None if form is None else self._make(around, query, label, form)

    def _make(self, around: bytes, query: bytes, label: bytes, form: _Form) -> bytes | None:
        view = self._view
        try:
            public_key = decode_key(label)
        except IdentityError:
            return None  # 52 characters, but not a key
        answers = packet_of(view, public_key)
        if answers is not None:
            if answers[0] != READY_VERSION:
                return None
            found = find_answer(answers, form.relative, form.qtype)
            if found.record_count and found.records[2:4] != form.qtype.to_bytes(2, "big"):
                return None  # an alias
        reply = answer(query, view, DnsTransport.UDP, UNKNOWN)
        if reply is None:
            return None
        self.public_key = public_key
        message, end = reply.message, len(query) - form.tail_bytes
        if reply.shared:  # not if it couldn't be signed
            if len(self._kept) >= DNSSEC_ONLINE_REPLIES:
                self._kept.clear()
            head, until_s = message[ID_BYTES:HEADER_BYTES], view.online.until_s
            self._kept[around, label] = _Kept(public_key, answers, until_s, head, message[end:])
        return message[ID_BYTES:]
