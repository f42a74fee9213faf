"""Validates the configuration of a check, and derives the probes that the voters must run."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import msgspec

from aspen.base import limits
from aspen.errors import InputError
from aspen.operations.check_grammar import NETWORK_FORMS, ParsedCheck, parse_check
from aspen.operations.checks import CheckConfig

# The maximum length of a check's URL, and of the text that a response must contain.
_CHECK_TEXT_CHARS: Final = 1_000

_VISIBLE_ASCII: Final = re.compile(r"[!-~]+")
_HOST: Final = re.compile(r"([a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}\.?|[0-9a-f:.]+")

# The time allowed for a voter's verdict to reach the answers of all nodes, including the update of an ALIAS.
CHECK_PROPAGATION_MS: Final = 3_000


_NOT_UNICAST: Final = tuple(
    map(ip_network, ("0.0.0.0/8", "224.0.0.0/4", "255.255.255.255", "::", "ff00::/8"))
)
_METADATA_SERVICES: Final = frozenset(map(ip_address, ("100.100.100.200", "fd00:ec2::254", "fd20:ce::254")))
"""The metadata services of Alibaba Cloud, AWS and Google Cloud that are not at a link-local address."""
_EMBEDS_IPV4: Final = tuple(map(ip_network, ("::/96", "64:ff9b::/96")))
"""IPv4-compatible addresses (RFC 4291 §2.5.5.1) and the well-known NAT64 prefix (RFC 6052)."""


class Endpoint(NamedTuple):
    """The part of a check that tells probes apart. All versions must derive the same `probe_id` from it."""

    scheme: str
    port: int
    host: str = ""
    """The name that the certificate must have."""
    authority: str = ""
    """The value of the `Host` header."""
    path: str = ""
    """The path and the query string."""


class Probe(msgspec.Struct, frozen=True):
    """Everything that determines a voter's verdict on an address. Equal probes are run only once."""

    address: str
    """The address to connect to."""
    endpoint: Endpoint
    contains: str
    insecure: bool
    every_ms: int
    timeout_ms: int
    failures: int
    successes: int


class Target(NamedTuple):
    """One checked address of a service."""

    id: str
    """The ID of the address as an instance of the service."""
    address: str
    family: int
    """4 or 6."""
    is_backup: bool
    probe: Probe
    probe_id: str
    """A hash of the probe. Verdicts are stored under it, so none of them outlives a change of the check."""


class ServiceCheck:
    """The validated configuration of a service, and its targets by ID, primary addresses first."""

    def __init__(self, service: str, config: CheckConfig) -> None:
        self.service = service
        self.config = config
        self.parsed = _parse_network_check(config)
        endpoint = _build_endpoint(self.parsed)
        targets = [_build_target(address, config, endpoint, is_backup=False) for address in config.addresses]
        targets += [_build_target(address, config, endpoint, is_backup=True) for address in config.backups]
        self.targets = {target.id: target for target in targets}

    @property
    def failover_ms(self) -> int:
        """The longest time for which a dead address stays in the answers of the nodes."""
        detection_ms = self.config.failures * self.config.every_ms + _timeout_ms(self.config)
        return detection_ms + CHECK_PROPAGATION_MS


def _build_target(address: str, config: CheckConfig, endpoint: Endpoint, *, is_backup: bool) -> Target:
    probe = Probe(
        address=config.via.get(address, address),
        endpoint=endpoint,
        contains=config.contains,
        insecure=config.insecure,
        every_ms=config.every_ms,
        timeout_ms=_timeout_ms(config),
        failures=config.failures,
        successes=config.successes,
    )
    probe_id = hashlib.blake2b(msgspec.json.encode(probe), digest_size=8).hexdigest()
    return Target(address_id(address), address, address_family(address), is_backup, probe, probe_id)


def _timeout_ms(config: CheckConfig) -> int:
    return config.timeout_ms or min(config.every_ms * 2 // 5, limits.CHECK_TIMEOUT_MAX_MS)


def address_family(address: str) -> int:
    return 6 if ":" in address else 4


def address_id(address: str) -> str:
    """Turn an address into a DNS label. `::` is written out, because a label can't start with a hyphen."""
    if address_family(address) == 4:
        return address.replace(".", "-")
    groups = IPv6Address(address).exploded.split(":")
    return "-".join(group.lstrip("0") or "0" for group in groups)


def _parse_network_check(config: CheckConfig) -> ParsedCheck:
    """Parse a configuration's check. Raises `InputError` unless the voters may run it."""
    if len(config.check) > _CHECK_TEXT_CHARS:
        raise InputError(f"a check may have at most {_CHECK_TEXT_CHARS} characters")
    check = parse_check(config.check, config.port)
    if check.kind == "command":
        raise InputError(f"the voters run no commands: a check must be {NETWORK_FORMS}")
    if not _VISIBLE_ASCII.fullmatch(check.text):
        raise InputError("the check's URL must be ASCII without spaces: use percent-encoding and Punycode")
    if "@" in urlsplit(check.text).netloc:
        raise InputError("the check's URL must not contain a user name or password")
    if check.host and not _HOST.fullmatch(check.host):
        raise InputError("the check's URL needs a valid host name, as in http://www.example.com/health")
    return check


def _build_endpoint(check: ParsedCheck) -> Endpoint:
    if check.kind == "tcp":
        return Endpoint("tcp", check.port)
    url = urlsplit(check.text)
    path = url.path or "/"
    if url.query:
        path += f"?{url.query}"
    return Endpoint(check.kind, check.port, check.host.removesuffix("."), url.netloc, path)


def _stored_text(check: ParsedCheck, probed: Collection[str]) -> str:
    """Return the form of a check that all versions read: `tcp:PORT` or a URL. Raises `InputError`."""
    if check.kind != "tcp":
        return check.text
    with suppress(ValueError):  # Like that of any other URL, a host name is never resolved.
        if (host := str(ip_address(check.host))) not in probed:
            raise InputError(
                f"the voters connect to each address, not to {host}: "
                f"write tcp:{check.port}, and use via to check {host} in place of an address"
            )
    return f"tcp:{check.port}"


def is_local(address: str) -> bool:
    """Return True if an address leads to the node's own machine or link, or to a cloud's metadata service."""
    parsed = ip_address(address)
    if parsed.is_loopback or parsed.is_link_local or parsed in _METADATA_SERVICES:
        return True
    if any(parsed in network for network in _EMBEDS_IPV4):
        embedded = IPv4Address(parsed.packed[-4:])
        return is_local(str(embedded)) or any(embedded in network for network in _NOT_UNICAST)
    return False


def _validate_address(text_untrusted: str, *, allow_local: bool) -> str:
    """Return the canonical form of an address that voters may connect to. Raises `InputError`."""
    try:
        address = ip_address(text_untrusted)
    except ValueError:
        raise InputError(f"not an IP address: {text_untrusted[:100]!r}") from None
    if isinstance(address, IPv6Address) and address.scope_id is not None:
        raise InputError(f"{text_untrusted[:100]!r} has a zone index, which DNS records can't carry")
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        raise InputError(f"{text_untrusted} is an IPv4-mapped address: write it as {address.ipv4_mapped}")
    if any(address in network for network in _NOT_UNICAST):
        raise InputError(f"{address} can't be checked, because it is not the address of a single host")
    if not allow_local and is_local(str(address)):
        raise InputError(
            f"{address} is a loopback, link-local or metadata address: "
            "to check it, set check_local = true on every node"
        )
    return str(address)


def validate_config(config_untrusted: CheckConfig, *, allow_local: bool) -> CheckConfig:
    """Validate a configuration, and return it in canonical form. Raises `InputError`."""
    try:
        # The types and ranges of the fields are enforced only by decoding, which an embedding program skips.
        config = msgspec.convert(msgspec.structs.asdict(config_untrusted), CheckConfig)
    except msgspec.ValidationError as error:
        raise InputError(f"invalid check: {error}") from None
    check = _parse_network_check(config)
    _validate_options(config, check.kind)
    if not 1 <= len(config.addresses) + len(config.backups) <= limits.SERVICE_INSTANCES:
        raise InputError(f"a check needs 1 to {limits.SERVICE_INSTANCES} addresses, including its backups")
    if len(config.via) > len(config.addresses) + len(config.backups):
        raise InputError("via has more entries than the check has addresses")

    def canonical(text: str) -> str:
        return _validate_address(text, allow_local=allow_local)

    addresses = tuple(map(canonical, config.addresses))
    backups = tuple(map(canonical, config.backups))
    listed: set[str] = set()
    for address in addresses + backups:
        if address in listed:
            raise InputError(f"{address} is listed twice")
        listed.add(address)
    via = {canonical(address): canonical(other) for address, other in config.via.items()}
    if unlisted := via.keys() - listed:
        raise InputError(f"via names {min(unlisted)}, which is not one of the addresses or backups")
    text = _stored_text(check, {via.get(address, address) for address in listed})
    return msgspec.structs.replace(config, check=text, addresses=addresses, backups=backups, via=via)


def _validate_options(config: CheckConfig, scheme: str) -> None:
    if config.contains and scheme == "tcp":
        raise InputError("contains needs an HTTP or HTTPS check")
    if len(config.contains) > _CHECK_TEXT_CHARS:
        raise InputError(f"contains may have at most {_CHECK_TEXT_CHARS} characters")
    if config.insecure and scheme != "https":
        raise InputError("insecure needs an HTTPS check")
    if config.timeout_ms > config.every_ms:
        raise InputError("the timeout of a check must not exceed its interval")


def validate_load(checks: Iterable[ServiceCheck]) -> None:
    """Raise `InputError` if these checks together are more than a voter may run."""
    targets = [target for check in checks for target in check.targets.values()]
    if len(targets) > limits.CHECK_ADDRESSES:
        raise InputError(
            f"the cluster would check {len(targets)} addresses, but the limit is {limits.CHECK_ADDRESSES}"
        )
    intervals_ms = {target.probe_id: target.probe.every_ms for target in targets}
    probes_per_s = round(sum(1_000 / interval_ms for interval_ms in intervals_ms.values()), 1)
    if probes_per_s > limits.CHECK_PROBES_PER_S:
        raise InputError(
            f"each voter would run {probes_per_s:g} probes per second, but the limit is "
            f"{limits.CHECK_PROBES_PER_S}: use a longer interval or fewer addresses"
        )
