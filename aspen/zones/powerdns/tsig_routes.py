"""The handlers for TSIG keys. Like `/v1/tsig-keys`, they require the admin token.

PowerDNS clients compare a key's secret with their own, so a response about a single key contains it.
"""

from __future__ import annotations

import secrets
from functools import partial

from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.tsig import TsigKey
from aspen.dns.zones.tsig_keys import find_algorithm, make_key
from aspen.errors import HttpError, InputError
from aspen.http.revoked_secrets import RevokedSecrets
from aspen.http.server.routing import Call, Handler
from aspen.operations import Operation
from aspen.state.idempotency.attempt import has_taken_effect, require_same_setting
from aspen.state.ports import Proposer, propose_setting
from aspen.state.zones.tsig_keys import TsigKeys, delete_key, put_key
from aspen.zones.edit.views import require_key_unused
from aspen.zones.powerdns import operations
from aspen.zones.powerdns.representations import parse_key_id, tsig_key
from aspen.zones.powerdns.requests import PowerDnsTsigKey, decode_body


class TsigRoutes:
    def __init__(self, proposer: Proposer, keys: TsigKeys) -> None:
        self._proposer = proposer
        self._keys = keys
        self._revoked = RevokedSecrets(proposer, keys.settings)

    def handlers(self) -> dict[Operation, Handler]:
        handlers: dict[Operation, Handler] = {
            operations.TSIG_KEYS: self.list_all,
            operations.ADD_TSIG_KEY: self.add,
            operations.TSIG_KEY: self.show,
            operations.CHANGE_TSIG_KEY: self.change,
            operations.DELETE_TSIG_KEY: self.delete,
        }
        return {operation: partial(self._as_admin, handler) for operation, handler in handlers.items()}

    async def _as_admin(self, handler: Handler, call: Call, *args: object) -> object:
        if call.caller.is_scoped:
            raise HttpError(403, "no_right", f"the {call.caller.author_name} may not access TSIG keys")
        await call.wait_for_consistency(self._proposer)
        return await handler(*args)

    async def list_all(self) -> object:
        return [tsig_key(key, with_secret=False) for key in self._keys.all()]

    async def show(self, key_id: str) -> object:
        return tsig_key(self._existing(key_id), with_secret=True)

    async def add(self, body: bytes) -> object:
        requested = decode_body(body, PowerDnsTsigKey)
        if not (requested.name and requested.algorithm):
            raise InputError("a new key needs `name` and `algorithm`")
        secret = requested.key or secrets.token_bytes(find_algorithm(requested.algorithm).mac_bytes)
        key = make_key(requested.name, requested.algorithm, secret)
        if has_taken_effect():  # An earlier attempt may have generated another secret.
            key = self._existing(name_to_text(key.name))
        await self._store(key, is_new=True)
        return tsig_key(key, with_secret=True)

    async def change(self, key_id: str, body: bytes) -> object:
        old = self._existing(key_id)
        requested = decode_body(body, PowerDnsTsigKey)
        secret = requested.key or old.secret
        key = make_key(
            requested.name or name_to_text(old.name),
            requested.algorithm or old.algorithm.text,
            secret,
            old.update_rules,
            allow_short_secret=secret == old.secret,
        )
        is_renamed = key.name != old.name
        if is_renamed:
            await require_key_unused(self._proposer, self._keys, name_to_text(old.name))
        await self._revoked.add_tsig_key(name_to_text(old.name), key.secret)
        await self._store(key, is_new=is_renamed)
        if is_renamed:
            await self._remove(old)
        return tsig_key(key, with_secret=True)

    async def delete(self, key_id: str) -> None:
        key = self._existing(key_id)
        await require_key_unused(self._proposer, self._keys, name_to_text(key.name))
        await self._revoked.add_tsig_key(name_to_text(key.name))
        await self._remove(key)

    def _existing(self, key_id: str) -> TsigKey:
        name = parse_key_id(key_id)
        key = self._keys.get(name_from_text(name))
        if key is None:
            raise HttpError(404, "not_found", f"there is no TSIG key {name}")
        return key

    async def _store(self, key: TsigKey, *, is_new: bool) -> None:
        command = put_key(key, only_if_absent=is_new)
        require_same_setting(command)
        if not await propose_setting(self._proposer, command):
            raise HttpError(409, "key_exists", "a key with this name already exists")

    async def _remove(self, key: TsigKey) -> None:
        await propose_setting(self._proposer, delete_key(name_to_text(key.name)))
