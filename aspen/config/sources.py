"""Reads settings from their sources: defaults < values from joining < environment < TOML < flags.

Each source becomes a flat table, dotted setting name → (value, source), and is checked separately: an
unknown name or a value of the wrong type is a `ConfigError` that names the source. A later source replaces a
setting under all of its names (`dns_port`, `dns_server.dns_port` and `dns_server.port` are the same).

Environment: `ASPEN_NODE_ID`, `ASPEN_IROH_ENABLE_MDNS`, `ASPEN_DNS_SERVER_ORIGINS` (lists are
separated by commas).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from aspen.base.files import read_bounded, reason
from aspen.config.cluster import TIMINGS, ClusterBootstrapConfig, check, setting_types
from aspen.config.joined import JOINED_FILE, LEARNT, with_joined
from aspen.config.sections import DnsServerConfig, HttpsConfig, IrohConfig, PkarrConfig
from aspen.config.values import RENAMED_SETTINGS, TomlError, read_toml, shortened, wrong_type
from aspen.errors import ConfigError
from aspen.limits import CONFIG_LIKE_NAMED, CONFIG_SHOWN_CHARS, CONFIG_TEXT_CHARS, SECRET_FILE_BYTES

PREFIX: Final = "ASPEN_"
CONFIG_VARIABLE: Final = "ASPEN_CONFIG"
# Variables with the same prefix that are no settings of a node: those of the client and of tests.
_OTHER_VARIABLES: Final = frozenset({"ASPEN_ADDR", "ASPEN_TRACEBACK", CONFIG_VARIABLE})
_OTHER_PREFIXES: Final = ("ASPEN_BENCH_", "ASPEN_BUILD_", "ASPEN_DEV_", "ASPEN_TEST_")

# Names of the same setting, the usual one first. If a later source has one of them, it replaces all.
_NAMES: Final = (
    ("dns_port", "dns_server.dns_port", "dns_server.port"),
    ("http_addr", "dns_server.http_addr"),
    ("dns_server.origins", "dns_server.origin"),
    ("ticket", "iroh.gossip_ticket"),
)
_SPELLINGS: Final = tuple(map(frozenset, _NAMES))
OTHER_SPELLINGS: Final = frozenset(other for _usual, *others in _NAMES for other in others)

# Two settings for each secret. A source can have only one of them, and it replaces the other.
_SECRET_FILES: Final = {
    "cluster_secret": ("cluster_secret_file", "cluster_secret_accepted"),
    "admin_token": ("admin_token_file", "admin_token_accepted"),
}

_CARGO: Final = (
    "this looks like a Cargo.toml. Aspen's DNS server is always built in; write [dns_server] with "
    "enable = true, origin and dns_port"
)
ELSEWHERE: Final = {
    **dict.fromkeys(("dependencies", "dev-dependencies", "features", "package", "workspace"), _CARGO),
    "http": 'write http_addr = "host:port"',
    "https": 'write [dns_server.https_config], with host = "::" for all addresses',
    "dns": "write [dns_server] with dns_port, host and origins",
    "metrics": "/metrics is one of the admin routes; write admin_addr and admin_token",
    "metrics_addr": "/metrics is one of the admin routes; write admin_addr and admin_token",
    "mainline": "write [dns_server] with enable_dht_fallback and dht_bootstrap_nodes",
    "pkarr_put_rate_limit": "write [pkarr] with puts_per_address, puts_per_key and puts_in_all",
    "zone_store": "write [pkarr] with retention_secs, max_packets and max_mib",
}
"""Names in the configurations of related programs → what to write instead."""

NODE_DEFAULTS: Final = {"dns_server.workers": 1}
"""Defaults of `aspen node run` that differ from those of a node in another program."""

# Options of `aspen node run` whose names differ from those of their settings.
_OPTIONS: Final = {
    "dns_server.origins": "origin",
    "iroh.enable_gossip": "disable_gossip",
    "iroh.enable_mdns": "disable_mdns",
}

Layer = dict[str, tuple[Any, str]]
"""Dotted setting name → value, and the source it came from."""

Problems = list[tuple[str, str]]
"""Problems, each with the setting that is ignored because of it (empty: none)."""


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    """A configuration, and the source of each given setting."""

    config: ClusterBootstrapConfig
    sources: dict[str, str]
    old_names: frozenset[str] = frozenset()
    """The old names of settings that any source used. `sources` has only their current names."""

    def origin(self, path: str) -> str:
        """The source of a setting's value, or what the value follows from."""
        path = RENAMED_SETTINGS.get(path, path)
        if path in self.sources:
            return self.sources[path]
        for spellings in _SPELLINGS:
            if path in spellings:
                for other in sorted(spellings & self.sources.keys()):
                    return f"{self.sources[other]}, as {other}"
        for secret, (file, accepted) in _SECRET_FILES.items():
            if path in (secret, accepted) and getattr(self.config, file) is not None:
                return f"{file} {getattr(self.config, file)}"
        if path in TIMINGS and "profile" in self.sources:
            return f"profile {self.config.profile} ({self.sources['profile']})"
        return "default"

    def validate(self) -> list[str]:
        """As `ClusterBootstrapConfig.validate`. Settings that were given also cause warnings at their
        default."""
        return check(self.config, frozenset(self.sources))


def load_config(
    *,
    config_file: Path | None,
    environment: Mapping[str, str],
    flags: Mapping[str, Any],
    defaults: Mapping[str, Any] | None = None,
    problems: Problems | None = None,
) -> LoadedConfig:
    """Build a configuration from its sources. Raises `ConfigError`; does not validate.

    `flags` and `defaults` map dotted setting names to values; a flag that is None was not given. With a list
    for `problems`, problems are added there and their settings ignored; only errors that leave nothing to
    read are raised.
    """
    wrong: Problems = [] if problems is None else problems
    if config_file is None and environment.get(CONFIG_VARIABLE):
        config_file = Path(environment[CONFIG_VARIABLE])
    merged: Layer = {}
    old_names: set[str] = set()
    for layer in (
        {name: (value, "default") for name, value in (defaults or {}).items()},
        _read_environment(environment, wrong),
        _read_toml(config_file, wrong) if config_file is not None else {},
        _read_flags(flags, wrong),
    ):
        old_names |= RENAMED_SETTINGS.keys() & layer.keys()
        _rename_old_settings(layer, wrong)
        for secret, (file, accepted) in _SECRET_FILES.items():
            if secret in layer and file in layer:
                wrong.append((secret, f"{layer[file][1]}: give {secret} or {file}, not both"))
                del layer[secret]
            if secret in layer or file in layer:
                for other in {secret, file, accepted} - layer.keys():
                    merged.pop(other, None)
        for spellings in _SPELLINGS:
            if spellings & layer.keys():
                wrong += _disagreements(layer, spellings)
                for other in spellings - layer.keys():
                    merged.pop(other, None)
        merged |= layer
    if wrong and problems is None:
        raise ConfigError(*(text for _setting, text in wrong))
    values = {name: value for name, (value, _source) in merged.items()}
    sources = {name: source for name, (_value, source) in merged.items() if source != "default"}
    config = with_secret_files(_build(values))
    joined = with_joined(config)
    for name in LEARNT:
        if getattr(joined, name) != getattr(config, name):
            sources[name] = str(joined.data_path / JOINED_FILE)
    return LoadedConfig(joined, sources, frozenset(old_names))


def _rename_old_settings(layer: Layer, wrong: Problems) -> None:
    """Move values from old setting names to the current ones, and report names that disagree.

    An empty value doesn't conflict with the other name, because the packaged environment file has an empty
    line for the cluster secret.
    """
    for old, new in RENAMED_SETTINGS.items():
        if old not in layer:
            continue
        old_value, source = layer.pop(old)
        if new not in layer or not layer[new][0]:
            layer[new] = (old_value, source)
        elif old_value and old_value != layer[new][0]:
            wrong.append((new, f"{source}: {old} is the old name of {new}, but they have different values"))


def with_secret_files(config: ClusterBootstrapConfig) -> ClusterBootstrapConfig:
    """The configuration with the present secrets from `cluster_secret_file` and `admin_token_file`. Raises
    `ConfigError`."""
    changes: dict[str, Any] = {}
    for secret, (file_setting, accepted) in _SECRET_FILES.items():
        file = getattr(config, file_setting)
        if file is not None:
            changes[secret], *others = read_secrets(file_setting, Path(file))
            changes[accepted] = list(dict.fromkeys([*getattr(config, accepted), *others]))
    return config.replace(**changes) if changes else config


def read_secrets(setting: str, file: Path) -> list[str]:
    """A file's lines: the present secret, then those that are accepted too. Raises `ConfigError`."""
    try:
        text = read_bounded(file, SECRET_FILE_BYTES).decode()
    except OSError as error:
        raise ConfigError(f"{setting}: can't read {file}: {reason(error)}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{setting}: {file} is not UTF-8 text") from None
    secrets = [line.strip() for line in text.splitlines() if line.strip()]
    if not secrets:
        raise ConfigError(f"{setting}: {file} is empty")
    return secrets


def _disagreements(layer: Layer, spellings: frozenset[str]) -> Iterator[tuple[str, str]]:
    """Problems with several names of one setting in the same source: they need equal values, else one is
    ignored."""
    if "dns_server.origins" in spellings:
        return  # these two add up
    first, *others = sorted(spellings & layer.keys())
    for other in others:
        if layer[first][0] != layer[other][0]:
            source = layer[other][1]
            yield first, f"{source}: {first} and {other} are the same setting, but have different values"
            del layer[other]


def variable_of(path: str) -> str:
    return PREFIX + path.replace(".", "_").upper()


def _read_environment(environment: Mapping[str, str], wrong: Problems) -> Layer:
    """The settings among the environment's `ASPEN_*` variables."""
    names = {variable_of(path): path for path in setting_types()}
    layer: Layer = {}
    unknown = _Unknown(wrong)
    for variable, text in sorted(environment.items()):
        is_other = variable in _OTHER_VARIABLES or variable.startswith(_OTHER_PREFIXES)
        if is_other or not variable.startswith(PREFIX):
            continue
        source = f"environment variable {variable}"
        if variable in names:
            _take(layer, names[variable], text, source, wrong, is_text=True)
        else:
            unknown.add(f"environment variable {shortened(variable)}: no such setting", variable, names)
    unknown.end("the environment")
    return layer


def _read_toml(file: Path, wrong: Problems) -> Layer:
    """The settings in a TOML file. Raises `ConfigError` if it is none."""
    name = shortened(str(file))
    try:
        document = read_toml(file)
    except OSError as error:
        raise ConfigError(f"can't read the configuration file {name}: {reason(error)}") from None
    except TomlError as error:
        raise ConfigError(f"{name}: not TOML: {error}") from None
    layer: Layer = {}
    unknown = _Unknown(wrong)
    _flatten(document, "", str(file), layer, wrong, unknown)
    unknown.end(str(file))
    return layer


def _flatten(
    table: dict[str, Any], prefix: str, source: str, layer: Layer, wrong: Problems, unknown: _Unknown
) -> None:
    types = setting_types()
    sections = {path.rpartition(".")[0] for path in types} - {""}
    for key, value in table.items():
        path = prefix + key
        if path in types:
            _take(layer, path, value, source, wrong)
        elif path not in sections:
            unknown.add(f"{source}: no such setting: {shortened(path)}", path, types)
        elif isinstance(value, dict):
            _flatten(value, path + ".", source, layer, wrong, unknown)
        else:
            wrong.append(("", f"{source}: {path} is a section, not a value"))


class _Unknown:
    """Unknown names in one source. The first ones are reported, each with a similar setting, which takes a
    while to find. The others are only counted."""

    def __init__(self, wrong: Problems) -> None:
        self._wrong = wrong
        self._count = 0

    def add(self, problem: str, name: str, known: Mapping[str, Any]) -> None:
        self._count += 1
        if self._count <= CONFIG_LIKE_NAMED:
            hint = f"; {ELSEWHERE[name]}" if name in ELSEWHERE else _suggestion(name, known)
            self._wrong.append(("", problem + hint))

    def end(self, source: str) -> None:
        more = self._count - CONFIG_LIKE_NAMED
        if more > 0:
            self._wrong.append(("", f"{source}: {more} more unknown settings"))


def option_settings() -> dict[str, str]:
    """Option of `aspen node run` → setting. If several settings have the name, the top-level one counts."""
    names = {path.rpartition(".")[2]: path for path in reversed(setting_types())}
    return names | {option: path for path, option in _OPTIONS.items()}


def _read_flags(flags: Mapping[str, Any], wrong: Problems) -> Layer:
    layer: Layer = {}
    for path, value in flags.items():
        if value is None:
            continue
        option = _OPTIONS.get(path) or path.rpartition(".")[2]
        source = "flag --" + option.replace("_", "-")
        _take(layer, path, value, source, wrong, is_text=isinstance(value, str))
    return layer


def _take(
    layer: Layer, path: str, value: Any, source: str, wrong: Problems, *, is_text: bool = False
) -> None:
    """Add a value to a layer, if it has the setting's type. `is_text`: convert it from text."""
    kind = setting_types()[path]
    if is_text and kind == list[str]:
        value = [part.strip() for part in value.split(",") if part.strip()]
    texts = value if isinstance(value, list) else [value]
    if any(isinstance(text, str) and len(text) > CONFIG_TEXT_CHARS for text in texts):
        wrong.append((path, f"{source}: {path}: a text is longer than {CONFIG_TEXT_CHARS} characters"))
        return
    try:
        layer[path] = (msgspec.convert(value, kind, strict=not is_text), source)
    except msgspec.ValidationError:
        wrong.append((path, f"{source}: {wrong_type(path, value, kind)}"))


def _build(values: dict[str, Any]) -> ClusterBootstrapConfig:
    sections: dict[str, dict[str, Any]] = {}
    for path, value in values.items():
        section, _, name = path.rpartition(".")
        sections.setdefault(section, {})[name] = value
    dns_server = sections.get("dns_server", {})
    if "dns_server.https_config" in sections:
        dns_server["https_config"] = HttpsConfig(**sections["dns_server.https_config"])
    return ClusterBootstrapConfig(
        **sections.get("", {}),
        iroh=IrohConfig(**sections.get("iroh", {})),
        dns_server=DnsServerConfig(**dns_server),
        pkarr=PkarrConfig(**sections.get("pkarr", {})),
    )


def _suggestion(name: str, known: Mapping[str, Any]) -> str:
    import difflib  # on the way to an error only

    if len(name) > CONFIG_SHOWN_CHARS:
        return ""
    old_names = {*RENAMED_SETTINGS, *map(variable_of, RENAMED_SETTINGS)}
    close = difflib.get_close_matches(name, known.keys() - old_names, n=1)
    return f" (did you mean {close[0]}?)" if close else ""
