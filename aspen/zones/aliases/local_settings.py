"""Tells when the answer for an ALIAS target is only due to this node's settings.

A node that lacks an origin finds nothing at the names that the origin generates, or finds a wildcard of the
parent zone. Copying that would change the ALIAS on all members, including those that do serve the target.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise, takewhile
from typing import NamedTuple

from aspen.base.z32 import KEY_CHARS
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.service_names import is_service_name
from aspen.dns.wire.name import label_offsets, name_to_text, relative_to
from aspen.dns.zones.placeholder import has_addresses
from aspen.state.member_config import MemberConfigs, Needs
from aspen.state.settings import LmdbSettings
from aspen.zones.aliases.resolution import Resolved, origin_of_checked_service


class Dependence(NamedTuple):
    """The first setting that the way to a target depends on.

    Only a member with that setting can see the rest of the way. Ignoring the rest lets all members agree.
    """

    origin: bytes | None = None
    is_packet: bool = False
    is_external: bool = False


def needs_of(dependences: Iterable[Dependence]) -> Needs:
    needs = Needs()
    for dependence in dependences:
        needs.dns = True
        needs.packet_names |= dependence.is_packet
        needs.external_names |= dependence.is_external
        if dependence.origin is not None:
            needs.origins[dependence.origin] += 1
    return needs


class LocalSettings(NamedTuple):
    members: MemberConfigs
    served: AnswerContext
    settings: LmdbSettings

    def dependence(self, resolved: Resolved) -> Dependence:
        for name in takewhile(lambda name: name not in resolved.external_chain, resolved.names):
            if (origin := self._origin_of(name)) is not None:
                return Dependence(origin, is_packet=_is_packet_name(name, origin))
        return Dependence(is_external=resolved.external_name is not None)

    def obstacle(self, resolved: Resolved) -> str:
        """Return why this node must not act on what it has found, or an empty string if it may."""
        for name in (*resolved.names, *resolved.external_chain):
            origin = self._origin_of(name) or self._presumed_origin(name, resolved)
            if origin is None:
                continue
            if origin not in self.served.origins:
                text = name_to_text(origin).rstrip(".") or "."
                return f"the leader doesn't have {text} in dns_server.origins"
            sees_less = self.members.own.packet_reach < self.members.packet_reach
            if sees_less and _is_packet_name(name, origin) and not has_addresses(resolved.addresses):
                return "the leader's settings hide packets that other members serve"
        return ""

    def _origin_of(self, name: bytes) -> bytes | None:
        """Return the origin under which some member generates a name."""
        for origin in sorted(self.members.origins, key=len, reverse=True):
            if relative_to(name, origin) is not None and (
                is_service_name(name, origin)
                or _is_packet_name(name, origin)
                or (name != origin and name in self.served.members.names(origin))
            ):
                return origin
        return None

    def _presumed_origin(self, name: bytes, resolved: Resolved) -> bytes | None:
        """Return the origin of a name that fails over, and for which this node finds no addresses.

        Such a name is kept even if no member has its origin any more, because the service still exists.
        """
        origin = origin_of_checked_service(self.settings, name)
        if origin is None or resolved.error or name != resolved.names[-1]:
            return None
        if resolved.external_name and self.members.follows_external_names and not resolved.addresses:
            return None  # The resolver hasn't answered yet.
        if not has_addresses(resolved.addresses):
            return origin
        if resolved.answered_by is None:
            return None
        _apex, owner, _view = resolved.answered_by
        is_parents_wildcard = owner != name and not is_service_name(owner, origin)
        return origin if is_parents_wildcard else None


def _is_packet_name(name: bytes, origin: bytes) -> bool:
    offsets = pairwise(label_offsets(name))
    return any(name[start] == KEY_CHARS and name[end:] == origin for start, end in offsets)
