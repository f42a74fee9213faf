"""Values of settings: addresses, types, TOML files; and how problems with them are shown."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address
from itertools import groupby
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from aspen import limits
from aspen.base.files import decode_text, read_bounded
from aspen.errors import ConfigError, IdentityError
from aspen.identity import EndpointId, parse_endpoint_id

_SETTING_END: Final = re.compile("[:, ]")


def shown(value: object) -> str:
    """The value as in Python source, shortened."""
    return shortened(repr(value))


def shortened(text: str, limit: int = limits.CONFIG_SHOWN_CHARS) -> str:
    """The text; if it is long, its beginning and end."""
    if len(text) <= limit:
        return text
    half = limit // 2
    return f"{text[:half]}…{text[-half:]}"


def by_setting(problems: Iterable[str]) -> Iterator[str]:
    """The problems, each of which begins with its setting. Of many that concern the same one, only the first
    ones and the number of the others."""
    for setting, group in groupby(problems, lambda problem: _SETTING_END.split(problem, maxsplit=1)[0]):
        of_setting = list(group)
        yield from of_setting[: limits.CONFIG_LIKE_NAMED]
        if len(of_setting) > limits.CONFIG_LIKE_NAMED:
            yield f"{setting}: {len(of_setting) - limits.CONFIG_LIKE_NAMED} more problems like these"


RENAMED_SETTINGS: Final = {
    "cookie": "cluster_secret",
    "cookie_file": "cluster_secret_file",
    "cookie_accepted": "cluster_secret_accepted",
}
"""Maps the old name of a setting to its current name. Both work everywhere and always have the same value."""

SECRET_SETTINGS: Final = frozenset(
    {
        "cluster_secret",
        "cluster_secret_accepted",
        "cookie",
        "cookie_accepted",
        "admin_token",
        "admin_token_accepted",
        "ticket",
        "dns_server.https_config.acme_eab_hmac_key",
        "iroh.secret_key",
        "iroh.gossip_ticket",
    }
)


class ControlBackend(StrEnum):
    """The component that replicates the cluster's state."""

    RAFT = "raft"
    DETERMINISTIC = "deterministic"

    @classmethod
    def _missing_(cls, value: object) -> ControlBackend | None:
        # "raftactor" was the name before Aspen was one process without actors.
        names = {"raft": cls.RAFT, "raftactor": cls.RAFT, "deterministic": cls.DETERMINISTIC}
        return names.get(str(value).lower().replace("_", "").replace("-", ""))


class Profile(StrEnum):
    DEFAULT = "default"
    LAN = "lan"


class LogFormat(StrEnum):
    AUTO = "auto"
    CONSOLE = "console"
    JSON = "json"


class LogLevel(StrEnum):
    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


def types_of(struct: type[msgspec.Struct], prefix: str = "") -> dict[str, Any]:
    """Dotted name → type of every setting."""
    types: dict[str, Any] = {}
    for name, hint in get_type_hints(struct, include_extras=True).items():
        members = get_args(hint) if get_origin(hint) is not Annotated else ()
        nested = [t for t in (hint, *members) if isinstance(t, type) and issubclass(t, msgspec.Struct)]
        if nested:
            types |= types_of(nested[0], f"{prefix}{name}.")
        else:
            types[prefix + name] = str | None if prefix + name == "data_dir" else hint
    return types


def settings(struct: msgspec.Struct, prefix: str = "") -> Iterator[tuple[str, Any, Any]]:
    """(dotted name, value, default) of every setting. A section that is None has none."""
    for field in msgspec.structs.fields(struct):
        value = getattr(struct, field.name)
        if isinstance(value, msgspec.Struct):
            yield from settings(value, f"{prefix}{field.name}.")
        else:
            default = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
            yield prefix + field.name, value, default


def wrong_type(path: str, value: object, hint: Any) -> str:
    """The problem with a value that doesn't have its setting's type. A secret isn't shown."""
    return f"{path}: {'' if path in SECRET_SETTINGS else f'{shown(value)} is '}not {expected(hint)}"


def expected(hint: Any) -> str:
    """A description of the values of this type."""
    if get_origin(hint) is Annotated:
        kind, meta = get_args(hint)[0], get_args(hint)[1]
        low, high = getattr(meta, "ge", None), getattr(meta, "le", None)
        if low is None:
            return expected(kind)
        upto = f"from {low} on" if high is None else f"from {low} to {high}"
        return f"a {'whole ' if kind is int else ''}number {upto}"
    if get_origin(hint) in (Union, UnionType):
        return " or ".join(expected(member) for member in get_args(hint) if member is not type(None))
    if get_origin(hint) is Literal:
        return f"one of {', '.join(map(str, get_args(hint)))}"
    if get_origin(hint) is list:
        return "a list of texts"
    if isinstance(hint, type) and issubclass(hint, StrEnum):
        return f"one of {', '.join(hint)}"
    return {bool: "true or false", str: "a text"}[hint]


@dataclass(frozen=True, slots=True)
class ManualPeer:
    """An entry of `peers`: a member whose address is configured."""

    node_id: int
    endpoint_id: EndpointId
    address: tuple[str, int] | None


def parse_address(setting: str, text_untrusted: str) -> tuple[str, int]:
    """Parse `host:port` (`[::1]:8080` for IPv6). Raises `ConfigError`."""
    host, colon, port = text_untrusted.strip().rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""  # a bare IPv6 address: which colon begins the port can't be told
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65_535:
        raise ConfigError(f"{setting}: {shown(text_untrusted)} is not host:port (or [v6]:port)")
    return host, int(port)


def parse_place(setting: str, text_untrusted: str, default_port: int) -> tuple[str, int]:
    """Parse `host` or `host:port`. Raises `ConfigError`."""
    text = text_untrusted.strip()
    has_port = text.rpartition("]")[2].count(":") == 1
    if not has_port:
        text = f"[{text}]:{default_port}" if text.count(":") and text[:1] != "[" else f"{text}:{default_port}"
    try:
        host, port = parse_address(setting, text)
    except ConfigError:
        host, port = "", 0
    if not port or not host.isascii() or not host.isprintable() or set(host) & set(" /@"):
        raise ConfigError(f"{setting}: {shown(text_untrusted)} is not a host, or host:port")
    return host, port


def is_address(text: str) -> bool:
    """Whether a host is an IPv4 or IPv6 address, and not a name."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Whether `host` is a loopback address. Of names, only `localhost` counts as one."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def parse_peer(text_untrusted: str, setting: str = "peers") -> ManualPeer:
    """Parse `2@<endpoint id>` or `2@<endpoint id>@host:port`. Raises `ConfigError`."""
    parts = text_untrusted.strip().split("@")
    if len(parts) not in (2, 3) or not parts[0].isascii() or not parts[0].isdigit():
        raise ConfigError(f"{setting}: {shown(text_untrusted)} is not <node id>@<endpoint id>[@host:port]")
    node_id = int(parts[0])
    if not 0 < node_id <= limits.RAFT_NODE_ID:
        raise ConfigError(f"{setting}: {shown(text_untrusted)}: a node id is from 1 to {limits.RAFT_NODE_ID}")
    try:
        endpoint_id = parse_endpoint_id(parts[1])
    except IdentityError as error:
        raise ConfigError(f"{setting}: {shown(text_untrusted)}: {error}") from None
    return ManualPeer(node_id, endpoint_id, parse_address(setting, parts[2]) if len(parts) == 3 else None)


# A part is looked for only where a word or a string begins, so that a long one is read once.
_PART: Final = r"""(?:[\w-]++|"[^"\n]*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+"""
_MANY_PARTS: Final = re.compile(rf"(?<![\w-])(?:{_PART}){{{limits.CONFIG_KEY_PARTS}}}", re.ASCII)


class TomlError(ValueError):
    """Not TOML, or beyond the limits."""


def read_toml(file: Path) -> dict[str, Any]:
    """The content of the file. Raises `OSError` and `TomlError`."""
    data = read_bounded(file, limits.CONFIG_FILE_BYTES)
    try:
        text = decode_text(data)
    except UnicodeDecodeError:
        raise TomlError("it is not UTF-8 text") from None
    if "\0" in text:
        raise TomlError("it holds NUL characters, as UTF-16 does: save it as UTF-8")
    if many := _MANY_PARTS.search(text):
        line = text.count("\n", 0, many.start()) + 1
        raise TomlError(f"more than {limits.CONFIG_KEY_PARTS} words are joined by dots (at line {line})")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise TomlError("it is nested too deeply") from None
    except ValueError as error:
        raise TomlError(shortened(str(error))) from None
