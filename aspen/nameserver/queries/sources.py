"""Finds out where the answer to a sampled query came from, by asking the lookup that has answered it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache

from aspen.dns.answer.lookup import AnswerContext, PacketLocation, belongs_upstream, locate
from aspen.dns.answer.views import ViewNames, ViewTable
from aspen.dns.wire.name import name_to_text
from aspen.nameserver.queries.core.summary import Scope, Source
from aspen.nameserver.query_sampler import views_of
from aspen.nameserver.query_samples import Sample
from aspen.state.zones.variant_reader import VariantZone


class Sources:
    """It reads from one snapshot of the replica, so it must not be kept while awaiting."""

    def __init__(self, context: AnswerContext, table: ViewTable) -> None:
        self._context = context
        self._table = table
        self._contexts: dict[ViewNames, AnswerContext] = {}

    def of_sample(self, sample: Sample) -> tuple[Scope, Source]:
        return self.of_name(sample.name, views_of(self._table, sample), is_forwarded=sample.is_forwarded)

    def for_log(self, sample: Sample) -> Scope:
        """The log names the closest zone even if a forwarding rule has taken the name out of it."""
        scope, _ = self.of_name(sample.name, self._table.for_query(sample.client, sample.subnet))
        return scope

    def of_name(self, name: bytes, views: ViewNames, *, is_forwarded: bool = False) -> tuple[Scope, Source]:
        """`is_forwarded` says whether a resolver was asked for any part of the answer."""
        context = self._contexts.get(views)
        if context is None:
            context = self._contexts[views] = self._context.seen_by(views)
        name = name.lower()
        found = locate(context, name, 0)
        if isinstance(found, PacketLocation):
            return _scope(found.origin.name, "", views), "packet"
        if found is None or (is_forwarded and belongs_upstream(context, found, name, 0)):
            return Scope(views=views), "forwarded" if is_forwarded else "none"
        scope = _scope(found.apex, found.base.view if isinstance(found.base, VariantZone) else "", views)
        if found.lists_services:
            return scope, "service"
        return scope, "kv" if found.reads_kv_store else "zone"


@contextmanager
def reading_sources(context: AnswerContext) -> Iterator[Sources]:
    view_source = context.view_source
    assert view_source is not None  # Only the copies of a node's context have none.
    table = view_source.begin()
    try:
        yield Sources(context, table)
    finally:
        view_source.end()


@lru_cache(maxsize=256)
def _scope(apex: bytes, variant: str, views: ViewNames) -> Scope:
    return Scope(name_to_text(apex), variant, views)
