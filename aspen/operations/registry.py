"""The service registry's data model: how service instances are stored in the key-value store.

Each instance is stored as JSON under the key `aspen/services/<service>/<id>`, attached to a lease. If the
instance's machine fails, the lease expires and the instance disappears. Because instances are ordinary keys,
watches, backups and prefix permissions work for services too.

An instance can record its owner, which is the process that renews it. Another owner can take the instance
over only after the current owner has missed a renewal. While it waits, it can be the instance's successor:
its registration is then stored under `aspen/services/<service>/<id>/successor`, with a lease of its own. When
the owner removes the instance, one transaction moves that registration and its lease to the instance's key,
so the instance never leaves DNS.

An instance is drained while the key `aspen/services/<service>/<id>/drained` exists. A drained instance is
left out of DNS, even if it is registered again. Only the existence of this marker key matters. For the
information of operators, its value records who drained the instance and when, as `{"by": …, "at_ms": …}`.

As in DNS, the case of names doesn't matter. They are folded to lower case wherever they enter.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.base.limits import (
    DNS_LABEL_BYTES,
    SERVICE_ADDRESSES,
    SERVICE_ID_CHARS,
    SERVICE_OUTPUT_CHARS,
    SERVICE_TAG_BYTES,
    SERVICE_TAGS,
)
from aspen.errors import InputError
from aspen.operations.checks import CHECK_OWNER, STATE_BY_OUTPUT, AddressState
from aspen.operations.kv_types import KvEntry

PREFIX: Final = b"aspen/services/"
"""The prefix of all keys in the registry."""
DRAINED: Final = b"/drained"
"""The suffix that turns the key of an instance into the key of its drain marker."""
_DRAINED_SEGMENT: Final = DRAINED.decode().removeprefix("/")
SUCCESSOR: Final = b"/successor"
"""The suffix that turns the key of an instance into the key of its successor's registration."""

OWNER: Final = "Aspen-Owner"
"""The name of the HTTP header with which a request identifies the owner of an instance."""
STANDBY: Final = "Aspen-Standby"
"""The name of the HTTP header with which an owner asks to become the successor of a taken instance."""

INSTANCES_LABEL: Final = "id"
"""The fixed DNS label under which individual instances are found, as in `web-1.id.<service>`.

Tags appear at the same position, as `<tag>.<service>`, so no tag may be named `id`.
"""
# A host name label: letters, digits and hyphens, with no hyphen at either end.
_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?", re.ASCII)
# A service's name can't start with an underscore, because that marks the form `_web._tcp` (RFC 2782).
_SERVICE_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9_-]*[a-z0-9_])?", re.ASCII)
_ID: Final = re.compile(r"[a-z0-9_][a-z0-9_.:@-]*", re.ASCII)
_DNS_NAME: Final = re.compile(r"[a-z0-9_.-]+", re.ASCII | re.IGNORECASE)


class ServiceInstance(msgspec.Struct, frozen=True, omit_defaults=True):
    """One instance of a service."""

    addresses: tuple[str, ...]
    port: Annotated[int, msgspec.Meta(ge=0, le=65_535)] = 0
    """The port in the instance's SRV record, or 0 for no SRV record."""
    tags: tuple[str, ...] = ()
    """Any printable text. Tags are compared without regard to case."""
    weight: Annotated[int, msgspec.Meta(ge=0, le=65_535)] = 1
    """The weight in the instance's SRV record (RFC 2782)."""
    passing: bool = True
    """True if the health check passes. Failing instances are left out of DNS."""
    output: str = ""
    """The output of the health check."""
    ttl_s: Annotated[int, msgspec.Meta(ge=0, le=86_400)] = 5
    """The TTL of the instance's DNS records."""

    if TYPE_CHECKING:  # msgspec generates this constructor, which also accepts lists.

        def __init__(
            self,
            addresses: tuple[str, ...] | list[str],
            port: int = 0,
            tags: tuple[str, ...] | list[str] = (),
            weight: int = 1,
            passing: bool = True,
            output: str = "",
            ttl_s: int = 5,
        ) -> None: ...


class OwnedInstance(ServiceInstance, frozen=True, omit_defaults=True):
    """The stored form of an instance. Older versions ignore the `owner` field."""

    owner: str = ""
    """The `Aspen-Owner` header of the request that registered the instance."""


def service_key(service: str, instance: str = "") -> bytes:
    """Return the key of an instance or, without `instance`, the key prefix of the whole service.

    Raises `InputError` if either name is invalid.
    """
    return PREFIX + f"{parse_service(service)}/{instance and parse_id(instance)}".encode()


def parse_service(text: str) -> str:
    """Return the name of a service in lower case. Raises `InputError` if it is invalid."""
    if not text.isascii() or not is_service(text.lower()):
        raise InputError(
            f"service {text[:100]!r}: use 1 to {DNS_LABEL_BYTES} letters, digits, - and _, "
            "with no _ or - at the start and no - at the end"
        )
    return text.lower()


def is_service(text: str) -> bool:
    """Return True if `text` is the name of a service, as it is stored."""
    return len(text) <= DNS_LABEL_BYTES and _SERVICE_NAME.fullmatch(text) is not None


def parse_id(text: str) -> str:
    """Return the ID of an instance in lower case. Raises `InputError` if it is invalid."""
    if not text.isascii() or not _is_id(text.lower()):
        raise InputError(
            f"id {text[:100]!r}: use 1 to {SERVICE_ID_CHARS} letters, digits and any of _-.:@, "
            "starting with a letter, a digit or _"
        )
    if not is_label(text) and _is_address(text):  # `aspen service drain` would take it for a checked address.
        raise InputError(f"id {text!r} is an IP address: add the name of the service, as in web-{text}")
    return text.lower()


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _is_id(text: str) -> bool:
    return len(text) <= SERVICE_ID_CHARS and _ID.fullmatch(text) is not None


def _parse_tag(text: str) -> str:
    """Fold a tag that is a DNS name. Others, such as `urlprefix-/API`, are data, and keep their case."""
    if not text or not text.isprintable():
        raise InputError(f"tag {text[:100]!r}: use one or more printable characters")
    if text.lower() == INSTANCES_LABEL:
        raise InputError(f"the tag {INSTANCES_LABEL!r} is reserved for the DNS names of single instances")
    return text.lower() if _DNS_NAME.fullmatch(text) else text


def is_label(text: str) -> bool:
    """Return True if `text` is a lower-case host name label."""
    return len(text) <= DNS_LABEL_BYTES and _LABEL.fullmatch(text) is not None


def validate_instance[T: ServiceInstance](instance: T) -> T:
    """Validate an instance and return it in canonical form. Raise `InputError` if it is invalid.

    Addresses and tags are normalized and deduplicated, and the health check's output is truncated.
    """
    if not 1 <= len(instance.addresses) <= SERVICE_ADDRESSES:
        raise InputError(f"an instance must have 1 to {SERVICE_ADDRESSES} addresses")
    if len(instance.tags) > SERVICE_TAGS:
        raise InputError(f"an instance can have at most {SERVICE_TAGS} tags")
    tags = tuple(dict.fromkeys(map(_parse_tag, instance.tags)))
    if len("".join(tags).encode()) > SERVICE_TAG_BYTES:
        raise InputError(f"the tags of an instance can have at most {SERVICE_TAG_BYTES} bytes in total")
    addresses = []
    for text in instance.addresses:
        try:
            address = ipaddress.ip_address(text)
        except ValueError:
            raise InputError(f"not an IP address: {text[:100]!r}") from None
        if address.is_unspecified or address.is_multicast or "%" in text:
            raise InputError(f"clients can't connect to {text[:100]}: use an address of this machine")
        addresses.append(str(address))
    output = instance.output[:SERVICE_OUTPUT_CHARS]
    return msgspec.structs.replace(
        instance, addresses=tuple(dict.fromkeys(addresses)), tags=tags, output=output
    )


_decoder: Final = msgspec.json.Decoder(OwnedInstance)


def decode_instance(value_untrusted: bytes) -> OwnedInstance | None:
    """Decode the value of an instance's key. Return None if it is not a valid instance."""
    try:
        return validate_instance(_decoder.decode(value_untrusted))
    except (InputError, *DECODE_ERRORS):
        return None


def read_instances(pairs: Iterable[tuple[bytes, bytes]]) -> list[tuple[str, OwnedInstance]]:
    """Decode key-value pairs into (ID, instance) pairs. Skip any pair that is not a valid instance."""
    instances = []
    for key, value in pairs:
        service, _, instance_id = key[len(PREFIX) :].decode("latin-1").partition("/")
        if not is_service(service) or not _is_id(instance_id):
            continue
        instance = decode_instance(value)
        if instance is not None:
            instances.append((instance_id, instance))
    return instances


class TargetGroup(msgspec.Struct, frozen=True):
    """A group of scrape targets, in the format of Prometheus' `http_sd_config`."""

    targets: tuple[str, ...]
    labels: dict[str, str]


# --- JSON bodies of `/v1/services` ---------------------------------------------------------------


class ServiceBody(ServiceInstance, frozen=True, forbid_unknown_fields=True):
    """An instance to register."""


class ServiceRegistered(msgspec.Struct, frozen=True):
    service: str
    id: str
    lease: int
    """The instance's lease. It expires unless the instance is registered again within `ttl_ms`."""
    ttl_ms: int
    revision: int
    drained: bool = False


class DrainBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    drained: bool
    """True takes the instance out of DNS, and false restores it."""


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
    """An instance in a listing.

    Here, `passing` means that the instance is in DNS. It is false for a drained instance and an unused
    backup, and true for a failing address that is served because all others fail too.
    """

    id: str
    lease: int = 0
    drained: bool = False
    health: AddressState | None = None
    """The result of the health check, whether or not the instance is in DNS."""


def check_result(instance: OwnedInstance, lease: int) -> AddressState:
    """Return the result of a stored instance's health check."""
    if instance.owner == CHECK_OWNER and not lease:
        return STATE_BY_OUTPUT.get(instance.output, "failing")
    return "passing" if instance.passing else "failing"


def collect_instances(services: dict[str, dict[str, ListedInstance]], entries: Iterable[KvEntry]) -> None:
    """Add the instances in `entries` to `services`, which is indexed by service name and then by ID.

    The entries must be in key order, so that each drain marker comes after the instance that it applies to.
    """
    for entry in entries:
        service, _, rest = entry.key[len(PREFIX) :].decode("latin-1").partition("/")
        instance_id, _, suffix = rest.partition("/")
        if suffix == _DRAINED_SEGMENT:
            target = services.get(service, {}).get(instance_id)
            if target is not None:
                services[service][instance_id] = msgspec.structs.replace(target, passing=False, drained=True)
        decoded = read_instances([(entry.key, entry.value)])
        if decoded:  # It is empty for a drain marker, a successor or an invalid instance.
            _, instance = decoded[0]
            listed = ListedInstance(
                **msgspec.structs.asdict(instance),
                id=instance_id,
                lease=entry.lease,
                health=check_result(instance, entry.lease),
            )
            services.setdefault(service, {})[instance_id] = listed


class ServiceInstances(msgspec.Struct, frozen=True):
    service: str
    revision: int
    """Pass this revision as `after` to wait for the next change."""
    instances: tuple[ListedInstance, ...]


class ServiceSummary(msgspec.Struct, frozen=True):
    name: str
    instances: int
    passing: int
    """The number of instances in DNS, which may include failing addresses."""
    tags: tuple[str, ...]
    healthy: int
    """The number of instances that pass their check and aren't drained."""
    failing: tuple[str, ...]
    """The first address of each instance that fails its check and isn't drained."""


def summarize(service: str, instances: Collection[ListedInstance]) -> ServiceSummary:
    active = [instance for instance in instances if not instance.drained]
    return ServiceSummary(
        name=service,
        instances=len(instances),
        passing=sum(instance.passing for instance in instances),
        tags=tuple(sorted({tag for instance in instances for tag in instance.tags})),
        healthy=sum(instance.health == "passing" for instance in active),
        failing=tuple(instance.addresses[0] for instance in active if instance.health == "failing"),
    )


class ServiceList(msgspec.Struct, frozen=True):
    revision: int
    services: tuple[ServiceSummary, ...]
