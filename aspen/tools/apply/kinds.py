"""The objects other than zones: how each kind is validated, listed, written and deleted.

Validation uses the node's own functions, so a value that passes is in the form in which the node lists it.
"""

from __future__ import annotations

import base64
import time
from abc import ABC, abstractmethod
from datetime import UTC, datetime
from typing import Any, ClassVar, Final

import msgspec

from aspen.base.limits import TSIG_SECRET_MIN_BYTES
from aspen.base.token_secrets import parse_secret
from aspen.client.calls import Json, NodeCalls
from aspen.client.services import Services
from aspen.client.zones import NodeZones
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.tsig_keys import make_key
from aspen.dns.zones.variant_name import check_view_name, split_view
from aspen.dns.zones.views import ViewDefinition, normalize_view
from aspen.errors import ClientNotFound, InputError
from aspen.http.grants import check_subject, validate_access
from aspen.http.permissions import ALL_ZONES, check_self_contained, validate_permissions
from aspen.http.tokens import check_expiry, check_token_name
from aspen.operations import checks
from aspen.operations.checks import CheckConfig
from aspen.operations.grants import GrantedAccess
from aspen.operations.registry import parse_service
from aspen.services.checks.core.config import validate_config
from aspen.tools.apply.core.description import Forward, Grant, Kind, Token, TsigKey, layer_name
from aspen.zones.forwarding.admin import parse_rule


class ObjectKind[T: msgspec.Struct](ABC):
    section: ClassVar[str]
    """The table of the TOML file."""
    example: T
    """A valid value, whose fields take the place of others in the search for an invalid one."""

    @abstractmethod
    def normalize(self, name: str, value: T) -> tuple[str, T]:
        """Raises `InputError`."""

    @abstractmethod
    async def read_all(self, client: NodeCalls) -> dict[str, T]: ...

    async def read(self, client: NodeCalls, name: str) -> T | None:
        return (await self.read_all(client)).get(name)

    @abstractmethod
    async def put(self, client: NodeCalls, name: str, value: T, secret: str, *, exists: bool) -> object:
        """Return the node's response."""

    @abstractmethod
    async def delete(self, client: NodeCalls, name: str) -> object: ...


class KindWithSecret[T: msgspec.Struct](ObjectKind[T]):
    variable_prefix: ClassVar[str]
    needs_secret_to_change: ClassVar[bool]

    @abstractmethod
    def parse_secret(self, name: str, text: str) -> str:
        """Raises `InputError`, whose message never contains the secret."""

    def check_new_secret(self, name: str, secret: str) -> None:
        """Raise `InputError` for a secret that may only be kept."""

    @abstractmethod
    async def has_secret(self, client: NodeCalls, name: str, value: T, secret: str) -> bool: ...


class _Views(ObjectKind[ViewDefinition]):
    section = "views"
    example = ViewDefinition()

    def normalize(self, name: str, value: ViewDefinition) -> tuple[str, ViewDefinition]:
        return check_view_name(name), normalize_view(value)

    async def read_all(self, client: NodeCalls) -> dict[str, ViewDefinition]:
        return {
            view["name"]: msgspec.convert(view, ViewDefinition) for view in await NodeZones(client).views()
        }

    async def put(
        self, client: NodeCalls, name: str, value: ViewDefinition, secret: str, *, exists: bool
    ) -> object:
        return await NodeZones(client).set_view(name, **msgspec.structs.asdict(value))

    async def delete(self, client: NodeCalls, name: str) -> object:
        return await NodeZones(client).delete_view(name)


class _Forwards(ObjectKind[Forward]):
    section = "forwards"
    example = Forward(("192.0.2.1",))

    def normalize(self, name: str, value: Forward) -> tuple[str, Forward]:
        suffix, view = split_view(name)
        rule = parse_rule(suffix, value.servers, view, is_member=lambda _: False)
        return layer_name(rule.suffix, rule.view), Forward(rule.servers)

    async def read_all(self, client: NodeCalls) -> dict[str, Forward]:
        rules = await NodeZones(client).forwards()
        return {layer_name(rule["suffix"], rule["view"]): msgspec.convert(rule, Forward) for rule in rules}

    async def put(self, client: NodeCalls, name: str, value: Forward, secret: str, *, exists: bool) -> object:
        suffix, view = split_view(name)
        return await NodeZones(client).set_forward(suffix, value.servers, view=view)

    async def delete(self, client: NodeCalls, name: str) -> object:
        suffix, view = split_view(name)
        return await NodeZones(client).delete_forward(suffix, view=view)


class _Checks(ObjectKind[CheckConfig]):
    section = "checks"
    example = CheckConfig("https://example.com/", ("192.0.2.254",))

    def normalize(self, name: str, value: CheckConfig) -> tuple[str, CheckConfig]:
        # Only the node knows whether local addresses are allowed, so its plan checks that.
        return parse_service(name), validate_config(value, allow_local=True)

    async def read_all(self, client: NodeCalls) -> dict[str, CheckConfig]:
        names = [check.service for check in (await Services(client).list_checks()).checks]
        return {name: config for name in names if (config := await self.read(client, name)) is not None}

    async def read(self, client: NodeCalls, name: str) -> CheckConfig | None:
        try:
            return (await Services(client).check_status(name)).config
        except ClientNotFound:
            return None

    async def put(
        self, client: NodeCalls, name: str, value: CheckConfig, secret: str, *, exists: bool
    ) -> object:
        return await client.perform(checks.PUT, Json, name, body=value)

    async def delete(self, client: NodeCalls, name: str) -> object:
        return await client.perform(checks.REMOVE, Json, name)


class _Grants(ObjectKind[Grant]):
    section = "grants"
    example = Grant((ALL_ZONES,), (ALL_ZONES,))

    def normalize(self, name: str, value: Grant) -> tuple[str, Grant]:
        check_subject(name)
        access = validate_access(GrantedAccess(**msgspec.structs.asdict(value)))
        return name, Grant(**msgspec.structs.asdict(access))

    async def read_all(self, client: NodeCalls) -> dict[str, Grant]:
        return {grant["subject"]: msgspec.convert(grant, Grant) for grant in await client.grants()}

    async def put(self, client: NodeCalls, name: str, value: Grant, secret: str, *, exists: bool) -> object:
        return await client.grant_put(name, **msgspec.structs.asdict(value))

    async def delete(self, client: NodeCalls, name: str) -> object:
        return await client.grant_delete(name)


class _Tokens(KindWithSecret[Token]):
    section = "tokens"
    example = Token((ALL_ZONES,), (ALL_ZONES,))
    variable_prefix = "TOKEN_"
    needs_secret_to_change = False

    def normalize(self, name: str, value: Token) -> tuple[str, Token]:
        check_token_name(name)
        rights = validate_permissions(value.read, value.write, value.only)
        check_self_contained(value.read + value.write)
        expires = value.expires
        if expires is not None and (expires.tzinfo is None or expires.timestamp() < 1):
            raise InputError("expires needs a time after 1970 with its offset, such as 2030-01-31T00:00:00Z")
        if expires is not None:
            expires = expires.replace(microsecond=0)
            check_expiry(int(expires.timestamp()), int(time.time()))
        return name, Token(rights.read, tuple(sorted(rights.edit + rights.write)), rights.only, expires)

    def parse_secret(self, name: str, text: str) -> str:
        return parse_secret(name, text)

    async def read_all(self, client: NodeCalls) -> dict[str, Token]:
        tokens = {}
        for token in await client.tokens():
            expires_s = token.get("expires_s", 0)
            expires = datetime.fromtimestamp(expires_s, UTC) if expires_s else None
            write = tuple(sorted(token["write"]))  # The node's order depends on `only`.
            tokens[token["name"]] = Token(tuple(token["read"]), write, tuple(token.get("only", ())), expires)
        return tokens

    async def has_secret(self, client: NodeCalls, name: str, value: Token, secret: str) -> bool:
        return await client.token_verify(name, secret)

    async def put(self, client: NodeCalls, name: str, value: Token, secret: str, *, exists: bool) -> object:
        expires_s = int(value.expires.timestamp()) if value.expires else 0
        body: Any = {"read": value.read, "write": value.write, "only": value.only, "expires_s": expires_s}
        if secret:
            body["secret"] = secret
        return await (client.token_change(name, body) if exists else client.token_put(name, body))

    async def delete(self, client: NodeCalls, name: str) -> object:
        return await client.token_delete(name)


class _TsigKeys(KindWithSecret[TsigKey]):
    section = "tsig_keys"
    example = TsigKey()
    variable_prefix = "TSIG_"
    needs_secret_to_change = True

    def normalize(self, name: str, value: TsigKey) -> tuple[str, TsigKey]:
        key = make_key(name, value.algorithm, bytes(TSIG_SECRET_MIN_BYTES), value.only)
        return name_to_text(key.name), TsigKey(key.algorithm.text, key.update_rules)

    def parse_secret(self, name: str, text: str) -> str:
        text = "".join(text.split())
        try:
            secret = base64.b64decode(text, validate=True)
        except ValueError:
            raise InputError("the secret is not base64") from None
        make_key(name, TsigKey().algorithm, secret, allow_short_secret=True)
        return text

    def check_new_secret(self, name: str, secret: str) -> None:
        make_key(name, TsigKey().algorithm, base64.b64decode(secret))

    async def read_all(self, client: NodeCalls) -> dict[str, TsigKey]:
        return {key["name"]: msgspec.convert(key, TsigKey) for key in await client.tsig_keys()}

    async def has_secret(self, client: NodeCalls, name: str, value: TsigKey, secret: str) -> bool:
        return await client.tsig_key_matches(name, value.algorithm, secret)

    async def put(self, client: NodeCalls, name: str, value: TsigKey, secret: str, *, exists: bool) -> object:
        return await client.tsig_key_put(
            name, value.algorithm, secret, replace=exists, only=value.only, allow_short_secret=exists
        )

    async def delete(self, client: NodeCalls, name: str) -> object:
        return await client.tsig_key_delete(name)


KINDS: Final[dict[Kind, ObjectKind[Any]]] = {
    "view": _Views(),
    "forward": _Forwards(),
    "check": _Checks(),
    "tsig-key": _TsigKeys(),
    "token": _Tokens(),
    "grant": _Grants(),
}
