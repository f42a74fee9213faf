"""TSIG keys over HTTP (RFC 8945): `/v1/tsig-keys` lists them, `/v1/tsig-keys/{name}` sets and removes one.

A secret goes in, and comes out once at most: in the answer to the PUT that had it made up here. No
list, log line or error ever holds one.
"""

from __future__ import annotations

import secrets
from typing import Annotated

import msgspec

from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.tsig_keys import TsigKeys, encode_key, find_algorithm, make_key, setting_name
from aspen.errors import HttpError
from aspen.http.server.request import unquote
from aspen.http.server.routing import Call, Router
from aspen.operations import zones
from aspen.state.ports import Consistency, Proposer, propose_setting
from aspen.state.settings import SettingDelete, SettingPut


class _Put(msgspec.Struct, forbid_unknown_fields=True):
    algorithm: str = "hmac-sha256"
    secret: bytes | None = None
    """None: one is made up, and told in the answer."""
    only: tuple[str, ...] = ()
    """Names and types that it may change by dynamic update, as `NAME TYPE,TYPE`; empty: everything."""

    def __repr__(self) -> str:
        return f"_Put({self.algorithm})"


class KeyShown(msgspec.Struct, omit_defaults=True):
    name: str
    algorithm: str
    only: tuple[str, ...] = ()


class KeyRemoved(msgspec.Struct):
    name: str


class KeysShown(msgspec.Struct):
    keys: list[KeyShown]


class KeyAdded(msgspec.Struct, omit_defaults=True):
    name: str
    algorithm: str
    secret: Annotated[bytes | None, msgspec.Meta(description="Only if it was made up by the node.")] = None


def add_tsig_keys(router: Router, proposer: Proposer, keys: TsigKeys) -> None:
    async def get_all(_call: Call) -> KeysShown:
        await proposer.barrier(Consistency.CONSISTENT)
        return KeysShown(
            [KeyShown(name_to_text(key.name), key.algorithm.text, key.only) for key in keys.all()]
        )

    async def put(call: Call, name: str, wanted: _Put) -> KeyAdded:
        secret = wanted.secret
        if secret is None:
            secret = secrets.token_bytes(find_algorithm(wanted.algorithm).mac_bytes)
        key = make_key(name, wanted.algorithm, secret, wanted.only)
        name = name_to_text(key.name)
        command = SettingPut(setting_name(name), encode_key(key), only_if_absent=not call.query["replace"])
        if not await propose_setting(proposer, command):
            raise HttpError(409, "key_exists", "there is a key of this name already")
        return KeyAdded(name, key.algorithm.text, secret if wanted.secret is None else None)

    async def delete(_call: Call, name: str) -> KeyRemoved:
        if not await propose_setting(proposer, SettingDelete(setting_name(name))):
            raise HttpError(404, "not_found", "there is no such key")
        return KeyRemoved(name)

    router.add({zones.TSIG_KEYS: get_all, zones.ADD_TSIG_KEY: put, zones.REMOVE_TSIG_KEY: delete})


def name_of(raw: str) -> str:
    """The name in a path."""
    try:
        return unquote(raw).decode("ascii")
    except UnicodeDecodeError:
        raise HttpError(400, "bad_name", "a key's name is a domain name in ASCII") from None
