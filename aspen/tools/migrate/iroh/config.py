"""Parses the configuration file of iroh-dns-server 1.x."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from aspen.config.sections import Port
from aspen.config.values import TomlError, read_toml
from aspen.dns.text.tokens import split_words
from aspen.errors import DnsWireError, InputError
from aspen.tools.migrate.core.description import absolute_name

_UNITS: Final = (
    (1e-9, "ns nsec nanos"),
    (1e-6, "us µs usec"),
    (1e-3, "ms msec millis"),
    (1, "s sec secs second seconds"),
    (60, "m min mins minute minutes"),
    (3_600, "h hr hrs hour hours"),
    (86_400, "d day days"),
    (604_800, "w wk wks week weeks"),
    (2_630_016, "M month months"),
    (31_557_600, "y yr yrs year years"),
)
"""The units of Rust's humantime, in seconds. Unlike in Aspen's own durations, `M` is a month."""
_UNIT_SECONDS: Final = {name: seconds for seconds, names in _UNITS for name in names.split()}
_DURATION_TERM: Final = re.compile(r"([0-9]{1,20}(?:\.[0-9]+)?)\s*([a-zA-Zµ]+)")
_SOA_FIELDS: Final = 7


class Listener(msgspec.Struct, kw_only=True):
    port: Port
    bind_addr: str = "::"

    def __post_init__(self) -> None:
        ip_address(self.bind_addr)


class Https(Listener, kw_only=True):
    domains: list[str]
    cert_mode: Literal["manual", "lets_encrypt", "self_signed"]
    letsencrypt_contact: str | None = None
    letsencrypt_prod: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.cert_mode == "manual" and len(self.domains) != 1:
            raise ValueError("a manual certificate needs exactly one domain")


class Dns(Listener, kw_only=True):
    """The section `[dns]`. Its names are absolute even without a final dot, and get one here."""

    origins: list[str]
    default_soa: str
    default_ttl: int = 0
    """iroh-dns-server requires this setting, but never uses it."""
    rr_a: str | None = None
    rr_aaaa: str | None = None
    rr_ns: str | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        self.origins = list(dict.fromkeys(_name("origins", origin) for origin in self.origins))
        fields = _soa_fields(self.default_soa)
        if len(fields) != _SOA_FIELDS:
            raise ValueError("default_soa must consist of two names and five numbers")
        names = [_name("default_soa", field) for field in fields[:2]]
        self.default_soa = " ".join(names + fields[2:])
        if self.rr_a is not None:
            IPv4Address(self.rr_a)
        if self.rr_aaaa is not None:
            IPv6Address(self.rr_aaaa)
        if self.rr_ns is not None:
            self.rr_ns = _name("rr_ns", self.rr_ns)


class Metrics(msgspec.Struct):
    disabled: bool = False
    bind_addr: str = "127.0.0.1:9117"


class Mainline(msgspec.Struct):
    enabled: bool = False
    bootstrap: list[str] = []


class ZoneStore(msgspec.Struct):
    eviction: str = "7days"

    def __post_init__(self) -> None:
        _duration_s(self.eviction)

    @property
    def eviction_s(self) -> int:
        return _duration_s(self.eviction)


class ServerConfig(msgspec.Struct, kw_only=True):
    """The settings that matter to a migration."""

    dns: Dns
    http: Listener | None = None
    https: Https | None = None
    metrics: Metrics = msgspec.field(default_factory=Metrics)
    mainline: Mainline = msgspec.field(default_factory=Mainline)
    zone_store: ZoneStore = msgspec.field(default_factory=ZoneStore)
    pkarr_put_rate_limit: Literal["disabled", "simple", "smart"] = "simple"
    data_dir: str | None = None


class IrohServer(msgspec.Struct):
    config: ServerConfig
    data_dir: Path
    other_settings: list[str]
    """The names of the file's settings that `config` has no field for."""


def read_server(file: Path, data_dir: Path | None) -> IrohServer:
    """Read a configuration. `data_dir` overrides the server's own. Raises `InputError` or `OSError`."""
    try:
        document = read_toml(file)
        config = msgspec.convert(document, ServerConfig)
    except (TomlError, msgspec.ValidationError) as error:
        reason = str(error).replace("`$.", "`")
        raise InputError(f"{file} is not a valid configuration of iroh-dns-server: {reason}") from None
    data_dir = data_dir or _data_dir(config)
    return IrohServer(config, data_dir.absolute(), sorted(_other_settings(document, config)))


def _data_dir(config: ServerConfig) -> Path:
    """Return the directory that iroh-dns-server would use if it were started in place of this process."""
    if chosen := config.data_dir or os.environ.get("IROH_DNS_DATA_DIR"):
        return Path(chosen)
    return Path(os.environ.get("XDG_DATA_HOME") or os.path.expanduser("~/.local/share"), "iroh-dns")


def _other_settings(table: Mapping[str, Any], parsed: msgspec.Struct) -> Iterator[str]:
    for name, value in table.items():
        if name not in parsed.__struct_fields__:
            yield name
        elif isinstance(value, dict):
            yield from (f"{name}.{inner}" for inner in _other_settings(value, getattr(parsed, name)))


def _soa_fields(text: str) -> list[str]:
    """The text has zone file syntax, so it may span lines, and have parentheses and comments."""
    lines = (" ".join(line.split()) for line in text.splitlines())  # Any Unicode space separates fields.
    try:
        return [word for line in lines for word in split_words(line)]
    except InputError as error:
        raise ValueError(f"default_soa is invalid: {error}") from None


def _name(setting: str, text: str) -> str:
    try:
        return absolute_name(text or ".")
    except DnsWireError as error:
        raise ValueError(f"{setting} has the invalid name {text!r}: {error}") from None


def _duration_s(text: str) -> int:
    """Parse a duration such as `1week 12h`, and round it up to at least a second."""
    terms = _DURATION_TERM.findall(text)
    has_other_text = bool(_DURATION_TERM.sub("", text).strip())
    if not terms or has_other_text or any(unit not in _UNIT_SECONDS for _, unit in terms):
        raise ValueError(f"{text!r} is not a duration such as 7days or 12h")
    return max(1, math.ceil(sum(float(number) * _UNIT_SECONDS[unit] for number, unit in terms)))
