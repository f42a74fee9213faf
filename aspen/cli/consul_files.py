"""Reads Consul's JSON definitions of services and checks, for `aspen service register --file`.

The rule is to serve no instance that Consul wouldn't serve. A field that can't be carried over has one of
three effects:

- If it has no bearing on whether the instance is in DNS, as with `meta`, it is left out, with a warning.
- If it has, or if it is unknown, its definition is refused. The other definitions still count.
- If it isn't clear which instances are affected, as with invalid JSON, nothing is read at all.
"""

from __future__ import annotations

import hashlib
import json
import re
import shlex
import socket
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from aspen.base import limits
from aspen.base.durations import parse_duration
from aspen.base.files import describe_os_error, read_text
from aspen.client.instance_checks import ConsulCheck
from aspen.client.probes import HttpOptions
from aspen.errors import InputError
from aspen.operations.check_grammar import parse_check
from aspen.operations.registry import ServiceInstance, parse_service, validate_instance

# The request body of a check in such a file may have this size, which fits into one frame of HTTP/2.
_CHECK_REQUEST_BYTES: Final = 16_384

_Count = Annotated[int, msgspec.Meta(ge=0, le=65_535)]

# These are Consul's values.
_MIN_INTERVAL_MS: Final = 1_000
_NETWORK_TIMEOUT_MS: Final = 10_000
_SCRIPT_TIMEOUT_MS: Final = 30_000

_LEFT_OUT_OF_SERVICE: Final = (
    "meta",
    "token",
    "connect",
    "tagged_addresses",
    "enable_tag_override",
    "locality",
)
_LEFT_OUT_OF_CHECK: Final = (
    "notes",
    "token",
    "status",
    "output_max_size",
    "deregister_critical_service_after",
)
_OTHER_CHECKS: Final = {
    "ttl": "a TTL check",
    "grpc": "a gRPC check",
    "udp": "a UDP check",
    "h2ping": "an H2ping check",
    "docker_container_id": "a Docker check",
    "alias_service": "an alias check",
    "alias_node": "an alias check",
    "os_service": "an OS service check",
    "tcp_use_tls": "a TCP check with TLS",
    "script": "a script check of Consul 1.0",
}
_CHECK_KINDS: Final = ("http", "tcp", "args", "script_args", *_OTHER_CHECKS)

_HCL_CHECK: Final = re.compile(r"^[^#\n]*\b(checks?|only_passing)\b", re.MULTILINE | re.IGNORECASE)
"""Finds what may decide about another file's services, except in a comment."""
_HTTP_TOKEN: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)

Key = tuple[str, str]
"""The name of a service, and the ID of an instance."""


class Definition(NamedTuple):
    instance: ServiceInstance
    checks: tuple[ConsulCheck, ...]


@dataclass
class Definitions:
    accepted: dict[Key, Definition] = field(default_factory=dict)
    refused: dict[Key, str] = field(default_factory=dict)
    """The reason for each refusal, which starts with the file and the definition."""
    warnings: list[str] = field(default_factory=list)


class _Fields:
    """A JSON object that knows which of its fields have been read.

    Names are compared without case and underscores, which covers both the files' `service_id` and the HTTP
    API's `ServiceID`. As in Consul, an empty field is the same as none.
    """

    def __init__(self, value: object, what: str) -> None:
        if not isinstance(value, dict):
            raise InputError(f"{what} must be a JSON object")
        self._values = {_fold(name): (name, item) for name, item in value.items() if item}
        self._read: set[str] = set()
        if len(self._values) < sum(map(bool, value.values())):
            raise InputError(f"{what} has the same field in two spellings")

    def __contains__(self, name: str) -> bool:
        return _fold(name) in self._values

    def get[T](self, name: str, kind: Any, default: T) -> T:
        self._read.add(_fold(name))
        if name not in self:
            return default
        try:
            value: T = msgspec.convert(self._values[_fold(name)][1], kind, strict=False)
        except msgspec.ValidationError as error:
            raise InputError(f"invalid {name}: {error}") from None
        return value

    def text(self, name: str) -> str:
        return self.get(name, str, "")

    def object(self, name: str) -> _Fields:
        return _Fields(self.get(name, Any, {}), name)

    def objects(self, singular: str) -> list[_Fields]:
        """Return the objects in a pair of fields such as `check` and `checks`."""
        values: list[Any] = [self.get(name, Any, []) for name in (singular, f"{singular}s")]
        items = [item for value in values for item in (value if isinstance(value, list) else [value])]
        return [_Fields(item, f"a {singular}") for item in items if item != {}]

    def duration_ms(self, name: str) -> float:
        text = self.text(name) or "0"
        try:
            if text[-1].isalpha() or text == "0":
                return parse_duration(text, "ms")
        except ValueError:
            pass
        raise InputError(f"invalid {name}: write a duration such as 10s or 1m30s")

    def leave_out(self, names: tuple[str, ...]) -> list[str]:
        """Return those of `names` that are present. Raises `InputError` if another field is unread."""
        self._read.update(map(_fold, names))
        if unread := self.unread():
            raise InputError(f"Aspen has nothing like {', '.join(unread)}")
        return [name for name in names if name in self]

    def unread(self) -> list[str]:
        return [name for folded, (name, _) in self._values.items() if folded not in self._read]


def _fold(name: str) -> str:
    return name.lower().replace("_", "")


def read_definitions(
    path: Path, addresses: tuple[str, ...], find_address: Callable[[], str], dns_ttl_s: int
) -> Definitions:
    """Read a file, or the files in a directory. Raises `InputError` if one of them is broken.

    An instance without an address gets `addresses`, or else the agent's, or else that of `find_address`.
    """
    agent = _Agent(addresses, find_address, dns_ttl_s)
    file = path
    try:
        for file in sorted(path.iterdir()) if path.is_dir() else [path]:
            if file == path or (file.suffix in (".json", ".hcl") and not file.is_dir()):
                agent.read(file)
            elif file.is_dir() or file.suffix.lower() == ".json":
                agent.result.warnings.append(f"{file}: skipped, because Consul reads only files named *.json")
    except OSError as error:
        raise InputError(f"{file}: {describe_os_error(error)}") from None
    return agent.resolve()


class _Agent:
    """Merges files as a Consul agent does: a check or a setting may apply to another file's services."""

    def __init__(self, addresses: tuple[str, ...], find_address: Callable[[], str], dns_ttl_s: int) -> None:
        self.result = Definitions()
        self._addresses = addresses
        self._find_address = find_address
        self._dns_ttl_s = dns_ttl_s
        self._node_name = socket.gethostname()
        self._agent_addresses = {"advertise_addr": "", "bind_addr": ""}
        self._only_passing = False
        self._services: dict[str, tuple[Path, _Fields]] = {}
        """The definitions by Consul's ID, which is unique only on one machine."""
        self._earlier_files: dict[str, Path] = {}
        """Where each repeated ID was defined before. Consul would mix the checks of both definitions."""
        self._checks: defaultdict[str, list[tuple[Path, _Fields]]] = defaultdict(list)
        """The checks outside definitions, by the ID of their service. Those of the node have none."""

    def read(self, file: Path) -> None:
        text = read_text(file, limits.CHECK_FILE_BYTES)
        if file.suffix == ".hcl":
            refusal = f"{file}: refused, because it is HCL: write it as JSON"
            if _HCL_CHECK.search(text):
                raise InputError(f"{refusal}, since other files' services may depend on it")
            self.result.warnings.append(refusal)
            return
        try:
            document = json.loads(text, object_pairs_hook=partial(self._build_object, file))
            self._add(file, _Fields(document, "the file"))
        except (ValueError, RecursionError) as error:
            raise InputError(f"{file}: not valid JSON (HCL is not supported): {error}") from None
        except InputError as error:
            raise InputError(f"{file}: {error}") from None

    def _build_object(self, file: Path, pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        for name, count in Counter(name for name, _ in pairs).items():
            if count > 1:
                self.result.warnings.append(f"{file}: {name} is repeated, and only the last one counts")
        return dict(pairs)

    def _add(self, file: Path, top: _Fields) -> None:
        # A request body of the HTTP API is a bare check or a bare service.
        if any(kind in top for kind in _CHECK_KINDS):
            services, checks = [], [top]
        elif "name" in top:
            services, checks = [top], []
        else:
            services, checks = top.objects("service"), top.objects("check")
            self._add_settings(file, top)
        for service in services:
            if not service.text("name"):
                raise InputError("a service has no name")
            consul_id = service.text("id") or service.text("name")
            if consul_id in self._services:
                self._earlier_files[consul_id] = self._services[consul_id][0]
            self._services[consul_id] = (file, service)
        for check in checks:
            self._checks[check.text("service_id")].append((file, check))

    def _add_settings(self, file: Path, top: _Fields) -> None:
        self._node_name = top.text("node_name") or self._node_name
        dns_config = top.object("dns_config")
        self._only_passing = dns_config.get("only_passing", bool, self._only_passing)
        for name in self._agent_addresses:
            if top.text(name) not in ("", "0.0.0.0", "::", "[::]"):  # noqa: S104
                self._agent_addresses[name] = top.text(name)
        if unread := [*top.unread(), *(f"dns_config.{name}" for name in dns_config.unread())]:
            self.result.warnings.append(f"{file}: left out the agent's settings {', '.join(unread)}")

    def resolve(self) -> Definitions:
        for service_id, [(file, _), *_] in self._checks.items():
            if service_id and service_id not in self._services:
                raise InputError(f"{file}: a check has the service_id {service_id!r}, which no service has")
        if len(self._services) > limits.CHECK_FILE_INSTANCES:
            raise InputError(f"one process can register at most {limits.CHECK_FILE_INSTANCES} instances")
        for consul_id, (file, service) in self._services.items():
            key = (service.text("name").lower(), _instance_id(consul_id, self._node_name))
            left_out: list[str] = []
            try:
                if earlier := self._earlier_files.get(consul_id):
                    raise InputError(f"another service in {earlier} has this ID: give each its own id")
                parse_service(service.text("name"))
                instance = self._build_instance(service, left_out)
                checks = tuple(self._build_checks(consul_id, service, left_out))
                left_out += service.leave_out(_LEFT_OUT_OF_SERVICE)
            except InputError as error:
                self.result.refused[key] = f"{file}: refused {consul_id}: {error}"
                continue
            self.result.accepted[key] = Definition(instance, checks)
            if left_out:
                names = ", ".join(dict.fromkeys(left_out))
                self.result.warnings.append(f"{file}: {consul_id}: left out {names}")
        return self.result

    def _build_instance(self, service: _Fields, left_out: list[str]) -> ServiceInstance:
        if kind := service.text("kind"):
            raise InputError(f"its kind is {kind}, but Aspen has no service mesh")
        for name in ("namespace", "partition"):
            if service.text(name) not in ("", "default"):
                raise InputError(f"Aspen has no {name}s")
        weights = service.object("weights")
        instance = ServiceInstance(
            self._choose_addresses(service.text("address")),
            service.get("port", _Count, 0),
            [tag for tag in service.get("tags", list[str], list[str]()) if tag],
            weights.get("passing", _Count, 1),
            ttl_s=self._dns_ttl_s,
        )
        left_out += [f"weights.{name}" for name in weights.unread()]
        return validate_instance(instance)

    def _choose_addresses(self, own: str) -> tuple[str, ...]:
        if self._addresses and not own:
            return self._addresses
        address = own or next(filter(None, self._agent_addresses.values()), "") or self._find_address()
        try:
            return (str(ip_address(address.strip("[]"))),)
        except ValueError:
            remedy = "write one, or omit it for the machine's" if own else "pass --address"
            whose = "its" if own else "the agent's"
            raise InputError(f"{whose} address {address!r} is not an IP address: {remedy}") from None

    def _build_checks(self, consul_id: str, service: _Fields, left_out: list[str]) -> Iterator[ConsulCheck]:
        checks = [("a check", check) for check in service.objects("check")]
        checks += [(f"a check in {file}", check) for file, check in self._checks.get(consul_id, ())]
        # If a check of the node fails, Consul serves none of the node's instances.
        checks += [(f"the node's check in {file}", check) for file, check in self._checks.get("", ())]
        for place, check in checks:
            try:
                yield _build_check(check, only_passing=self._only_passing)
                left_out += [f"check.{name}" for name in check.leave_out(_LEFT_OUT_OF_CHECK)]
            except InputError as error:
                raise InputError(f"{place}: {error}") from None


def _instance_id(consul_id: str, node_name: str) -> str:
    """Return an ID that is unique in the cluster. It is a host name label, which all versions accept."""
    text = f"{consul_id}-{node_name.lower().replace('.', '-')}"
    label = re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")
    if label == text and len(label) <= limits.DNS_LABEL_BYTES:
        return label
    digest = hashlib.blake2b(text.encode(errors="replace"), digest_size=3).hexdigest()
    return f"{label[: limits.DNS_LABEL_BYTES - len(digest) - 1]}-{digest}".lstrip("-")


def _build_check(check: _Fields, *, only_passing: bool) -> ConsulCheck:
    for field_name, kind in _OTHER_CHECKS.items():
        if field_name in check:
            raise InputError(f"Aspen can't run {kind} ({field_name}): use http, tcp or args")
    arguments: list[str] = check.get("args", list[str], []) or check.get("script_args", list[str], [])
    forms = [
        ("http", check.text("http")),
        ("tcp", check.text("tcp") and f"tcp://{re.sub('^:', 'localhost:', check.text('tcp'))}"),
        ("command", f"exec {shlex.join(arguments)}" if arguments else ""),
    ]
    given = [(kind, text) for kind, text in forms if text]
    if len(given) != 1:
        raise InputError("it must have exactly one of http, tcp and args")
    [(kind, text)] = given
    if kind != "command" and "://" not in text:
        raise InputError("http must be a URL that starts with http:// or https://")
    if parse_check(text, 0).kind.removesuffix("s") != kind:
        raise InputError(f"it isn't a valid {kind} check")
    every_ms = check.duration_ms("interval")
    if every_ms <= 0:
        raise InputError("it needs an interval")
    timeout_ms = max(check.duration_ms("timeout"), 0)
    failures = check.get("failures_before_critical", _Count, 1)
    failures_before_warning = check.get("failures_before_warning", _Count, failures)
    check.text("service_id")  # It has already chosen the service.
    names = [check.text(name) for name in ("name", "id", "check_id")]
    if kind == "command":  # Its arguments may be secret, but every reader of the service sees the name.
        names.append(arguments[0])
    return ConsulCheck(
        text,
        timeout_ms=timeout_ms or (_SCRIPT_TIMEOUT_MS if kind == "command" else _NETWORK_TIMEOUT_MS),
        insecure=check.get("tls_skip_verify", bool, False),
        every_ms=max(every_ms, _MIN_INTERVAL_MS),
        failures=max(min(failures, failures_before_warning) if only_passing else failures, 1),
        successes=max(check.get("success_before_passing", _Count, 1), 1),
        name=next(filter(None, names), ""),
        http=_build_http_options(check),
        warnings_pass=not only_passing,
    )


def _build_http_options(check: _Fields) -> HttpOptions:
    method = check.text("method") or "GET"
    lists: dict[str, list[str]] = check.get("header", dict[str, list[str]], {})
    headers = {name.title(): ", ".join(values) for name, values in lists.items()}
    if not all(map(_HTTP_TOKEN.fullmatch, [method, *headers])) or not "".join(headers.values()).isprintable():
        raise InputError("its method or one of its headers is not valid in HTTP")
    for name in ("Connection", "Content-Length", "Transfer-Encoding"):  # The probe frames its own request.
        headers.pop(name, None)
    body = check.text("body").encode(errors="replace")
    if len(body) > _CHECK_REQUEST_BYTES:
        raise InputError(f"its body is longer than {_CHECK_REQUEST_BYTES} bytes")
    return HttpOptions(not check.get("disable_redirects", bool, False), method, tuple(headers.items()), body)
