"""Describes the caller of a route to the code that changes zones, which knows nothing of tokens."""

from __future__ import annotations

from functools import partial

from aspen.errors import HttpError
from aspen.http.permissions import ALL_ZONES, zone_resource
from aspen.http.server.routing import Caller
from aspen.operations.zone_data import ChangeChannel
from aspen.state.zones.commands import Author
from aspen.zones.admin import User
from aspen.zones.review.subject import ADMINISTRATOR, Reader


def reader_for(caller: Caller) -> Reader:
    if not caller.is_scoped:
        return ADMINISTRATOR
    return Reader(lambda name: caller.may_read(zone_resource(*name)), caller.may_read(ALL_ZONES))


def user_for(caller: Caller) -> User:
    author = Author(caller.author_name, ChangeChannel.HTTP)
    return User(author, reader_for(caller), caller.require_record_access, partial(_may_change_ptr, caller))


def _may_change_ptr(caller: Caller, apex: bytes, owner: bytes) -> bool:
    try:
        caller.require_record_access(apex, [(owner, "PTR")])
    except HttpError:
        return False
    return True
