"""The request bodies of PowerDNS clients.

Every field that PowerDNS acts on is declared here, so that it is translated, rejected or logged (see
`zone_fields.py`). Clients also send read-only and unknown fields, and `null` for fields that they omit.
Those are ignored.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.dns.text.mnemonics import ALGORITHMS
from aspen.errors import InputError
from aspen.http.server.routing import Call
from aspen.operations.zone_data import ChangeChannel, PolicyChange
from aspen.state.zones.commands import Author

_IS_SECONDARY: Final = {"native": False, "master": False, "primary": False, "slave": True, "secondary": True}
_SUPPORTED_ALGORITHMS: Final = {"13": ALGORITHMS["ECDSAP256SHA256"], "15": ALGORITHMS["ED25519"]}
"""The DNSSEC algorithms for new keys, keyed by their number as text."""
_KEY_BITS: Final = 256
_CSK_FLAGS: Final = 257
_MAX_SERIAL: Final = 2**32 - 1


class PowerDnsRecord(msgspec.Struct, frozen=True):
    content: str
    disabled: bool | None = None
    set_ptr: bool | None = msgspec.field(name="set-ptr", default=None)
    """Has no effect. Old versions of PowerDNS created a PTR record if it was set."""


class PowerDnsComment(msgspec.Struct, frozen=True):
    content: str
    account: str | None = None
    modified_at: int | None = None


class PowerDnsRRset(msgspec.Struct, frozen=True):
    name: str
    type: str
    changetype: str | None = None
    ttl: int | None = None
    records: tuple[PowerDnsRecord, ...] | None = None
    comments: tuple[PowerDnsComment, ...] | None = None


class PowerDnsChanges(msgspec.Struct, frozen=True):
    rrsets: tuple[PowerDnsRRset, ...]


class PowerDnsZone(msgspec.Struct, frozen=True):
    name: str | None = None
    kind: str | None = None
    nameservers: tuple[str, ...] | None = None
    rrsets: tuple[PowerDnsRRset, ...] | None = None
    zone: str | None = None
    """The zone's records as a zone file."""
    masters: tuple[str, ...] | None = None
    dnssec: bool | None = None
    nsec3param: str | None = None
    """The parameters of NSEC3, such as `1 0 0 -`, or empty for NSEC."""
    nsec3narrow: bool | None = None
    presigned: bool | None = None
    serial: Annotated[int, msgspec.Meta(ge=0, le=_MAX_SERIAL)] | None = None
    """A lower bound for the serial, or 0."""
    account: str | None = None
    catalog: str | None = None
    soa_edit: str | None = None
    soa_edit_api: str | None = None
    api_rectify: bool | None = None
    master_tsig_key_ids: tuple[str, ...] | None = None
    slave_tsig_key_ids: tuple[str, ...] | None = None

    def __post_init__(self) -> None:
        if self.kind and self.kind.lower() not in (*_IS_SECONDARY, "producer"):
            raise ValueError("`kind` must be Native, Master or Slave; use `aspen zone consume` for a catalog")
        if self.zone and (self.rrsets or self.nameservers):
            raise ValueError("`zone` contains all records: omit `rrsets` and `nameservers`")

    @property
    def is_secondary(self) -> bool | None:
        return _IS_SECONDARY.get(self.kind.lower(), False) if self.kind else None

    def changes_nsec3param(self, current: str) -> bool:
        return self.nsec3param is not None and self.nsec3param.lower() != current

    @property
    def has_records(self) -> bool:
        return bool(self.rrsets or self.zone)


class PowerDnsMetadata(msgspec.Struct, frozen=True):
    metadata: tuple[str, ...]
    kind: str | None = None


class PowerDnsViewMember(msgspec.Struct, frozen=True):
    name: str
    """The name of a variant."""


class PowerDnsNetwork(msgspec.Struct, frozen=True):
    view: str
    """The network's view, or empty for none."""


class PowerDnsTsigKey(msgspec.Struct, frozen=True):
    name: str | None = None
    algorithm: str | None = None
    key: bytes | None = None
    """The secret. If it is empty, a new key gets a random one, and an existing key keeps its own."""

    def __repr__(self) -> str:
        return f"PowerDnsTsigKey({self.name})"  # Leave out the secret.


class PowerDnsKey(msgspec.Struct, frozen=True):
    keytype: str | None = None
    active: bool | None = None
    published: bool | None = None
    algorithm: str | None = None
    bits: int | None = None
    flags: int | None = None
    privatekey: str | None = None
    content: str | None = None
    """The old name of `privatekey`."""

    def policy(self, ignored: list[str]) -> PolicyChange:
        """Return the signing policy for a zone's first key, which is a combined signing key.

        The reasons why any fields have no effect are appended to `ignored`.
        """
        if self.privatekey or self.content:
            raise InputError("use `aspen zone dnssec-key import` to import private keys")
        is_combined_key = (self.keytype or "csk").lower() in ("csk", "ksk")
        if not is_combined_key or self.active is False or self.published is False:
            raise InputError("a new key must be an active, published csk; use `aspen zone secure` for others")
        if self.bits and self.bits != _KEY_BITS:
            ignored.append(f"bits: a new key has {_KEY_BITS} bits")
        if self.flags and self.flags != _CSK_FLAGS:
            ignored.append(f"flags: a new key has the flags {_CSK_FLAGS}")
        name = (self.algorithm or "").upper()
        algorithm = _SUPPORTED_ALGORITHMS.get(name) or ALGORITHMS.get(name)
        if name and algorithm not in _SUPPORTED_ALGORITHMS.values():
            raise InputError("`algorithm` must be ECDSAP256SHA256 or ED25519")
        return msgspec.convert({"algorithm": algorithm}, PolicyChange)


def decode_body[T](untrusted: bytes, body_type: type[T]) -> T:
    try:
        # Decode leniently, because Perl clients may send numbers as strings.
        return msgspec.json.decode(untrusted, type=body_type, strict=False)
    except DECODE_ERRORS as error:
        raise InputError(f"the body isn't valid for this route: {error}") from None


def request_author(call: Call) -> Author:
    """Return the author that the zone history records for a request."""
    return Author(call.caller.author_name, ChangeChannel.POWERDNS)
