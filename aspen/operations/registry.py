"""Registered services: their instances as keys of the key-value store.

The key `aspen/services/<service>/<id>` has one instance as JSON, under a lease. So an instance whose machine
is gone ends with its lease, and watches, backups and rights for a prefix of keys hold for services, too.

An instance may name its owner, the process that renews it. Other owners wait until that has missed a renewal.
While there is a key `aspen/services/<service>/<id>/drained`, the instance isn't in DNS, whoever registers it.
Its value may be anything; a node writes who asked for it, and when, as `{"by": …, "at_ms": …}`.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from typing import Annotated, Final, TypeVar

import msgspec

from aspen.base.files import UNDECODABLE
from aspen.errors import InputError
from aspen.limits import DNS_LABEL_BYTES, SERVICE_ADDRESSES, SERVICE_OUTPUT_CHARS, SERVICE_TAGS
from aspen.operations.kv_types import KvEntry

T = TypeVar("T", bound="ServiceInstance")

PREFIX: Final = b"aspen/services/"
DRAINED: Final = b"/drained"
OWNER: Final = "Aspen-Owner"
INSTANCES_LABEL: Final = "id"
"""`<id>.id.<service>` is the name of one instance, so no tag may have this name."""
_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?", re.ASCII)


class ServiceInstance(msgspec.Struct, frozen=True, omit_defaults=True):
    """One instance of a service."""

    addresses: tuple[str, ...]
    port: Annotated[int, msgspec.Meta(ge=0, le=65_535)] = 0
    """0 for a service without SRV records."""
    tags: tuple[str, ...] = ()
    weight: Annotated[int, msgspec.Meta(ge=0, le=65_535)] = 1
    """Of its SRV record (RFC 2782)."""
    passing: bool = True
    """Whether its check passes. Others aren't in DNS."""
    output: str = ""
    """What the check said."""
    ttl_s: Annotated[int, msgspec.Meta(ge=0, le=86_400)] = 5
    """Of its DNS records."""


class OwnedInstance(ServiceInstance, frozen=True, omit_defaults=True):
    """An instance as it is stored. Versions that know no owners ignore the field."""

    owner: str = ""
    """The header `Aspen-Owner` of the request that registered it."""


def service_key(service: str, instance: str = "") -> bytes:
    """The key of an instance, or the prefix of all instances. Raises `InputError`."""
    check_label("service", service)
    if instance:
        check_label("id", instance)
    return PREFIX + f"{service}/{instance}".encode()


def check_label(kind: str, text: str) -> None:
    """Raises `InputError` if the text can't be a label of a host name, in small letters."""
    if len(text) > DNS_LABEL_BYTES or not _LABEL.fullmatch(text):
        raise InputError(f"{kind} {text[:DNS_LABEL_BYTES]!r}: use a-z, 0-9 and - (1 to 63 characters)")


def checked(instance: T) -> T:
    """The instance with its addresses in their usual form. Raises `InputError`."""
    if not 1 <= len(instance.addresses) <= SERVICE_ADDRESSES:
        raise InputError(f"an instance has 1 to {SERVICE_ADDRESSES} addresses")
    if len(instance.tags) > SERVICE_TAGS:
        raise InputError(f"an instance has at most {SERVICE_TAGS} tags")
    for tag in instance.tags:
        check_label("tag", tag)
        if tag == INSTANCES_LABEL:
            raise InputError(f"no tag can be {INSTANCES_LABEL!r}: the names of single instances contain it")
    addresses = []
    for text in instance.addresses:
        try:
            address = ipaddress.ip_address(text)
        except ValueError:
            raise InputError(f"not an IP address: {text[:100]!r}") from None
        if address.is_unspecified or address.is_multicast or "%" in text:
            raise InputError(f"clients can't connect to {text[:100]}: name an address of this machine")
        addresses.append(str(address))
    output = instance.output[:SERVICE_OUTPUT_CHARS]
    return msgspec.structs.replace(instance, addresses=tuple(dict.fromkeys(addresses)), output=output)


_decoder: Final = msgspec.json.Decoder(OwnedInstance)


def read_instances(pairs: Iterable[tuple[bytes, bytes]]) -> list[tuple[str, OwnedInstance]]:
    """Ids and instances from keys and values. Keys and values of another form are left out."""
    found = []
    for key, value in pairs:
        try:
            service, _, name = key[len(PREFIX) :].decode("ascii").partition("/")
            check_label("service", service)
            check_label("id", name)
            found.append((name, checked(_decoder.decode(value))))
        except (InputError, *UNDECODABLE):
            continue
    return found


class TargetGroup(msgspec.Struct, frozen=True):
    """What Prometheus scrapes, as its `http_sd_config` takes it."""

    targets: tuple[str, ...]
    labels: dict[str, str]


# --- JSON of `/v1/services` ----------------------------------------------------------------------


class ServiceBody(ServiceInstance, frozen=True, forbid_unknown_fields=True):
    """An instance to register."""


class ServiceRegistered(msgspec.Struct, frozen=True):
    service: str
    id: str
    lease: int
    """It ends the instance, unless it is registered again within `ttl_ms`."""
    ttl_ms: int
    revision: int
    drained: bool = False


class DrainBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    drained: bool
    """True takes the instance out of DNS, false puts it back."""


class ServiceDrained(msgspec.Struct, frozen=True):
    service: str
    id: str
    revision: int
    drained: bool


class ServiceRemoved(msgspec.Struct, frozen=True):
    service: str
    id: str
    revision: int


class ListedInstance(OwnedInstance, frozen=True, kw_only=True, omit_defaults=False):
    """`passing` is false for an instance that is drained; `output` is still that of its check."""

    id: str
    lease: int = 0
    drained: bool = False


def add_listed(found: dict[str, dict[str, ListedInstance]], entries: Iterable[KvEntry]) -> None:
    """Add instances by service and id. The key that drains one follows its own in the order of keys."""
    for entry in entries:
        service, _, rest = entry.key[len(PREFIX) :].decode("latin-1").partition("/")
        name, _, part = rest.partition("/")
        if part == DRAINED[1:].decode() and (one := found.get(service, {}).get(name)) is not None:
            found[service][name] = msgspec.structs.replace(one, passing=False, drained=True)
        for _, instance in read_instances([(entry.key, entry.value)]):
            listed = ListedInstance(**msgspec.structs.asdict(instance), id=name, lease=entry.lease)
            found.setdefault(service, {})[name] = listed


class ServiceInstances(msgspec.Struct, frozen=True):
    service: str
    revision: int
    """Ask for changes after it with `after`."""
    instances: tuple[ListedInstance, ...]


class ServiceSummary(msgspec.Struct, frozen=True):
    name: str
    instances: int
    passing: int
    tags: tuple[str, ...]


class ServiceList(msgspec.Struct, frozen=True):
    revision: int
    services: tuple[ServiceSummary, ...]
