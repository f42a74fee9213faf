"""What a check examines, and for whom."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple

from aspen.dns.answer.explain import Redirects, no_redirects
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.audience import Audience
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import with_advice
from aspen.operations.findings import ZoneFinding
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone, LmdbZones


class Reader(NamedTuple):
    """The permissions of whoever gets the findings."""

    may_read: Callable[[ZoneName], bool]
    may_read_views: bool
    may_list_keys: bool = True
    """False if the findings may name only the TSIG keys that a zone lists."""


ADMINISTRATOR: Final = Reader(lambda _name: True, may_read_views=True)


class Subject(NamedTuple):
    zone: LmdbZone
    """A zone or a `VariantZone` that the reader may read. Ask `reader` before mentioning any other."""
    zones: LmdbZones
    audiences: Audiences
    reader: Reader
    names: Collection[bytes] | None = None
    """The names to examine, or None for all."""
    trusts_subnets: bool = False
    """True to include the findings for resolvers that select views by EDNS Client Subnet."""
    origins: Collection[bytes] = ()
    """The node's pkarr origins. It is empty if they are unknown."""
    served: AnswerContext | None = None
    """What the node's DNS server answers from, if that is known."""
    redirects: Redirects = no_redirects
    """What is known about the CNAME records of external ALIAS targets."""

    @property
    def name(self) -> ZoneName:
        return ZoneName(self.zone.apex, self.zone.view)

    @property
    def audience(self) -> Audience:
        return self.audiences.with_settings(self.zone.settings, self.zone.view)

    def warning(self, rule: str, summary: str, advice: str = "") -> ZoneFinding:
        """Return a finding about the zone as a whole. See `with_advice` for the texts."""
        reason = with_advice(summary, advice).reason
        return ZoneFinding("warning", name_to_text(self.zone.apex), "", rule, reason, summary=summary)


Check = Callable[[Subject], Iterable[ZoneFinding | None]]
"""A check that reads many names yields None after each, so that its caller can yield to the event loop."""
