"""Types and parsers for the values of settings, and helpers that format configuration errors."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
import tomllib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from functools import cache
from ipaddress import ip_address
from itertools import groupby
from pathlib import Path
from types import UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from aspen.base import limits
from aspen.base.addresses import split_host_port
from aspen.base.decoding import NotText, decode_text
from aspen.base.files import read_bounded
from aspen.errors import ConfigError, IdentityError
from aspen.identity import EndpointId, parse_endpoint_id

# Maximum number of components in a dotted TOML key. Parsing time is quadratic in that number.
CONFIG_KEY_PARTS: Final = 64

_SETTING_NAME_END: Final = re.compile("[:, ]")


def short_repr(value: object) -> str:
    """Return the `repr` of a value, shortened for an error message."""
    return shortened(repr(value))


def shortened(text: str, limit: int = limits.CONFIG_SHOWN_CHARS) -> str:
    """Return the text, with its middle replaced by an ellipsis if it is longer than `limit`."""
    if len(text) <= limit:
        return text
    half = limit // 2
    return f"{text[:half]}…{text[-half:]}"


def limit_per_setting(problems: Iterable[str]) -> Iterator[str]:
    """Yield the first few problems of each setting, followed by a count of the omitted ones.

    Each problem must start with the name of its setting.
    """
    for setting, group in groupby(problems, _leading_setting_name):
        messages = list(group)
        yield from messages[: limits.CONFIG_PROBLEMS_LISTED]
        if len(messages) > limits.CONFIG_PROBLEMS_LISTED:
            yield f"{setting}: {len(messages) - limits.CONFIG_PROBLEMS_LISTED} more problems like these"


def _leading_setting_name(problem: str) -> str:
    return _SETTING_NAME_END.split(problem, maxsplit=1)[0]


COOKIE_DIFFERS: Final = "cookie is another name for cluster_secret, but they have different values"

SECRET_SETTINGS: Final = frozenset(
    {
        "cluster_secret",
        "cluster_secret_accepted",
        "admin_token",
        "admin_token_accepted",
        "ticket",
        "dns_server.https_config.acme_eab_hmac_key",
        "iroh.secret_key",
        "iroh.gossip_ticket",
    }
)
"""Settings whose values must never be printed or logged."""


class ControlBackend(StrEnum):
    """The component that replicates the cluster's state."""

    RAFT = "raft"
    DETERMINISTIC = "deterministic"

    @classmethod
    def _missing_(cls, value: object) -> ControlBackend | None:
        # "raftactor" is the name of the Raft backend in old configurations.
        names = {"raft": cls.RAFT, "raftactor": cls.RAFT, "deterministic": cls.DETERMINISTIC}
        return names.get(str(value).lower().replace("_", "").replace("-", ""))


class Profile(StrEnum):
    DEFAULT = "default"
    LAN = "lan"


class Sharing(Enum):
    """Marks a setting that `aspen config set` can change for all members, and says when that applies."""

    LIVE = auto()
    """The parts that use the setting must follow it (see `Part.on_config_changed`)."""
    AT_START = auto()


T = TypeVar("T")
Shared = Annotated[T, Sharing.LIVE]
SharedAtStart = Annotated[T, Sharing.AT_START]


class DeclaredSetting(NamedTuple):
    type: Any
    section: Any
    """The struct that has the setting as a field."""
    sharing: Sharing | None = None


def declared_settings(struct: type[msgspec.Struct], prefix: str = "") -> dict[str, DeclaredSetting]:
    """Return every setting in a struct and its nested sections, keyed by dotted name."""
    declared: dict[str, DeclaredSetting] = {}
    for name, annotation in get_type_hints(struct, include_extras=True).items():
        path = prefix + name
        arguments = get_args(annotation)
        # An optional section has the type `Section | None`, so look for a struct inside unions too.
        sections = [candidate for candidate in (annotation, *arguments) if _is_struct(candidate)]
        if sections:
            declared |= declared_settings(sections[0], f"{path}.")
        elif path == "data_dir":
            declared[path] = DeclaredSetting(str | None, struct)  # a `Path` can only come from Python
        elif arguments and isinstance(arguments[-1], Sharing):
            base_type, *constraints, sharing = arguments
            unmarked = Annotated[base_type, *constraints] if constraints else base_type
            declared[path] = DeclaredSetting(unmarked, struct, sharing)
        else:
            declared[path] = DeclaredSetting(annotation, struct)
    return declared


@cache
def field_docs(cls: type) -> dict[str, str]:
    """Map each attribute of a class to the docstring below it, joined into one line.

    Python discards attribute docstrings, so they are read from the source.
    """
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(cls))).body
    assert isinstance(definition, ast.ClassDef)
    docs: dict[str, str] = {}
    name = ""
    for statement in definition.body:
        if isinstance(statement, ast.AnnAssign):
            name = ast.unparse(statement.target)
        elif isinstance(statement, ast.Assign):
            name = ast.unparse(statement.targets[0])
        elif name and isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant):
            docs[name] = " ".join(str(statement.value.value).split())
            name = ""
        else:
            name = ""
    return docs


def struct_setting_types(struct: type[msgspec.Struct], prefix: str = "") -> dict[str, Any]:
    return {path: setting.type for path, setting in declared_settings(struct, prefix).items()}


def _is_struct(annotation: Any) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, msgspec.Struct)


@cache
def _fields(struct: type[msgspec.Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    """Cache the fields, because msgspec evaluates the annotations on every call."""
    return msgspec.structs.fields(struct)


def settings(struct: msgspec.Struct, prefix: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield the dotted name, value and default of every setting. An absent section is yielded as None."""
    for field in _fields(type(struct)):
        value = getattr(struct, field.name)
        if isinstance(value, msgspec.Struct):
            yield from settings(value, f"{prefix}{field.name}.")
        elif field.name != "cookie":  # It only repeats `cluster_secret`.
            default = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
            yield prefix + field.name, value, default


def wrong_type_message(path: str, value: object, annotation: Any) -> str:
    """Return the error message for a value of the wrong type. The message never includes a secret."""
    if path in SECRET_SETTINGS:
        return f"{path}: not {describe_type(annotation)}"
    return f"{path}: {short_repr(value)} is not {describe_type(annotation)}"


def describe_type(annotation: Any) -> str:
    """Describe the values that a type allows, for error messages and the manual."""
    if get_origin(annotation) is Annotated:
        base_type, constraints = get_args(annotation)[:2]
        minimum = getattr(constraints, "ge", None)
        maximum = getattr(constraints, "le", None)
        if minimum is None:
            return describe_type(base_type)
        noun = "an integer" if base_type is int else "a number"
        if maximum is None:
            return f"{noun} of at least {minimum}"
        return f"{noun} from {minimum} to {maximum}"
    if get_origin(annotation) in (Union, UnionType):
        return " or ".join(
            describe_type(member) for member in get_args(annotation) if member is not type(None)
        )
    if get_origin(annotation) is Literal:
        return f"one of {', '.join(map(str, get_args(annotation)))}"
    if get_origin(annotation) is list:
        return "a list of strings"
    if isinstance(annotation, type) and issubclass(annotation, StrEnum):
        return f"one of {', '.join(annotation)}"
    return {bool: "true or false", str: "a string"}[annotation]


@dataclass(frozen=True, slots=True)
class ManualPeer:
    """A parsed entry of the `peers` setting."""

    node_id: int
    endpoint_id: EndpointId
    address: tuple[str, int] | None


def parse_address(setting: str, text_untrusted: str) -> tuple[str, int]:
    """Parse `host:port`, or `[::1]:8080` for IPv6. Raises `ConfigError`, naming `setting`, if invalid."""
    address = split_host_port(text_untrusted.strip(), min_port=0)
    if address is None:
        raise ConfigError(f"{setting}: {short_repr(text_untrusted)} is not host:port (or [v6]:port)")
    return address


def parse_host_and_optional_port(setting: str, text_untrusted: str, default_port: int) -> tuple[str, int]:
    """Parse `host` or `host:port`. Raises `ConfigError`, naming `setting`, if invalid."""
    host, port = split_host_port(text_untrusted.strip(), default_port) or ("", 0)
    is_valid_host = host and host.isascii() and host.isprintable() and set(host).isdisjoint(" /@")
    if not is_valid_host:
        raise ConfigError(f"{setting}: {short_repr(text_untrusted)} is not a host or host:port")
    return host, port


def is_address(text: str) -> bool:
    """Return True if the text is an IPv4 or IPv6 address rather than a host name."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return True if `host` is a loopback address or the name `localhost`."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def parse_peer(text_untrusted: str, setting: str = "peers") -> ManualPeer:
    """Parse `<node id>@<endpoint id>[@host:port]`. Raises `ConfigError` if invalid."""
    parts = text_untrusted.strip().split("@")
    if len(parts) not in (2, 3) or not parts[0].isascii() or not parts[0].isdigit():
        raise ConfigError(
            f"{setting}: {short_repr(text_untrusted)} is not <node id>@<endpoint id>[@host:port]"
        )
    node_id = int(parts[0])
    if not 0 < node_id <= limits.RAFT_NODE_ID:
        raise ConfigError(
            f"{setting}: {short_repr(text_untrusted)}: the node ID must be from 1 to {limits.RAFT_NODE_ID}"
        )
    try:
        endpoint_id = parse_endpoint_id(parts[1])
    except IdentityError as error:
        raise ConfigError(f"{setting}: {short_repr(text_untrusted)}: {error}") from None
    address = parse_address(setting, parts[2]) if len(parts) == 3 else None
    return ManualPeer(node_id, endpoint_id, address)


# Matches one part of a dotted TOML key (a bare word, or a string in double or single quotes) and the dot that
# follows it.
_KEY_PART: Final = r"""(?:[\w-]++|"[^"\n]*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+"""
# Matches a dotted key with too many parts. The lookbehind and the possessive quantifiers (`++`, `*+`) prevent
# backtracking, so a long word is scanned only once.
_OVERLONG_KEY: Final = re.compile(rf"(?<![\w-])(?:{_KEY_PART}){{{CONFIG_KEY_PARTS}}}", re.ASCII)


class TomlError(ValueError):
    """A file is not valid TOML, or exceeds a limit."""


def read_toml(file: Path) -> dict[str, Any]:
    """Read and parse a TOML file. Raises `OSError` or `TomlError`."""
    data = read_bounded(file, limits.CONFIG_FILE_BYTES)
    try:
        text = decode_text(data)
    except NotText as error:
        raise TomlError(str(error)) from None
    if match := _OVERLONG_KEY.search(text):
        line = text.count("\n", 0, match.start()) + 1
        raise TomlError(f"a dotted key has more than {CONFIG_KEY_PARTS} parts (at line {line})")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise TomlError("the file is nested too deeply") from None
    except ValueError as error:
        raise TomlError(shortened(str(error))) from None
