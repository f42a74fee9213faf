"""Loads a node's configuration from its sources.

In increasing order of precedence, the sources are: defaults, `joined.toml`, the environment, the TOML file
and command-line flags. Where none of them replaces a default, the cluster can (see `shared.py`).

Each source is read into a *layer*, a flat mapping from dotted setting names to values. Layers are checked
separately, so an unknown name or a wrong type raises a `ConfigError` that names the source. A setting in a
later layer overrides all of its aliases in earlier layers (for example, `dns_port`, `dns_server.dns_port` and
`dns_server.port`).

Environment variables are named after the dotted path, as in `ASPEN_NODE_ID`, `ASPEN_IROH_ENABLE_MDNS` and
`ASPEN_DNS_SERVER_ORIGINS`. List values are separated by commas.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from aspen.base.decoding import NotText, decode_text
from aspen.base.durations import parse_duration
from aspen.base.files import describe_os_error, read_bounded
from aspen.base.limits import CONFIG_PROBLEMS_LISTED, CONFIG_SHOWN_CHARS, CONFIG_TEXT_CHARS, SECRET_FILE_BYTES
from aspen.config.cluster import TIMINGS, ClusterBootstrapConfig, check, setting_types
from aspen.config.joined import JOINED_FILE, JOINED_SETTINGS, with_joined
from aspen.config.listen_addresses import LISTEN_SETTINGS
from aspen.config.sections import DnsServerConfig, HttpsConfig, IrohConfig, PkarrConfig
from aspen.config.sso import SsoConfig
from aspen.config.values import COOKIE_DIFFERS, TomlError, read_toml, shortened, wrong_type_message
from aspen.errors import ConfigError

PREFIX: Final = "ASPEN_"
CONFIG_VARIABLE: Final = "ASPEN_CONFIG"
# Variables that share the prefix but belong to the command line, the build or the tests rather than a node.
_OTHER_VARIABLES: Final = frozenset({"ASPEN_ADDR", "ASPEN_TOKEN", "ASPEN_TRACEBACK", CONFIG_VARIABLE})
_OTHER_PREFIXES: Final = (
    "ASPEN_BENCH_",
    "ASPEN_BUILD_",
    "ASPEN_DEV_",
    "ASPEN_LOCK_",
    "ASPEN_TEST_",
    "ASPEN_WATCH_",
)

# Each group lists the names of one setting, with the preferred name first.
_ALIASES: Final = (
    ("dns_port", "dns_server.dns_port", "dns_server.port"),
    ("http_addr", "dns_server.http_addr"),
    ("dns_server.origins", "dns_server.origin"),
    ("ticket", "iroh.gossip_ticket"),
)
_ALIAS_GROUPS: Final = tuple(map(frozenset, _ALIASES))
SETTING_ALIASES: Final = frozenset(alias for _preferred, *aliases in _ALIASES for alias in aliases)

# Maps each secret to two related settings: the file that contains the secret, and the list of additional
# values to accept. A source may set either the secret or its file, but not both. A source that sets one of
# them discards the values that earlier sources gave to any of the three settings.
_SECRET_FILES: Final = {
    "cluster_secret": ("cluster_secret_file", "cluster_secret_accepted"),
    "admin_token": ("admin_token_file", "admin_token_accepted"),
}

_CARGO_HINT: Final = (
    "this looks like a Cargo.toml. Aspen's DNS server is always built in; write [dns_server] with "
    "enable = true, origin and dns_port"
)
FOREIGN_SETTING_HINTS: Final = {
    **dict.fromkeys(("dependencies", "dev-dependencies", "features", "package", "workspace"), _CARGO_HINT),
    "http": 'write http_addr = "host:port"',
    "https": 'write [dns_server.https_config], with host = "::" for all addresses',
    "dns": "write [dns_server] with dns_port, host and origins, or run `aspen migrate iroh-dns-server`",
    "metrics": "/metrics is one of the admin routes; write admin_addr and admin_token",
    "metrics_addr": "/metrics is one of the admin routes; write admin_addr and admin_token",
    "mainline": "write [dns_server] with enable_dht_fallback and dht_bootstrap_nodes",
    "pkarr_put_rate_limit": "write [pkarr] with puts_per_address, puts_per_key and puts_in_all",
    "zone_store": "write [pkarr] with retention_secs, max_packets and max_mib",
}
"""Maps setting names from iroh-dns-server and Cargo.toml to a hint about Aspen's equivalent."""

NODE_DEFAULTS: Final = {"dns_server.workers": 1}
"""The defaults of `aspen node run`, where they differ from those of an embedded node."""

# Maps a setting to its option in `aspen node run`, where the two names differ.
_OPTION_NAMES: Final = {
    "dns_server.origins": "origin",
    "iroh.enable_gossip": "disable_gossip",
    "iroh.enable_mdns": "disable_mdns",
}


class SourcedValue(NamedTuple):
    value: Any
    source: str
    """Where the value comes from, such as "flag --host"."""


Layer = dict[str, SourcedValue]
"""The settings from one source, by dotted name."""

Problems = list[tuple[str, str]]
"""Each item is the name of a setting and an error message. The name is "" if no known setting is affected."""


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    """A configuration, together with the source of each setting that was set explicitly."""

    config: ClusterBootstrapConfig
    sources: dict[str, str]

    def origin(self, path: str) -> str:
        """Describe where a setting's value comes from, for example "flag --host" or "default"."""
        if path in self.sources:
            return self.sources[path]
        for aliases in _ALIAS_GROUPS:
            set_aliases = aliases & self.sources.keys()
            if path in aliases and set_aliases:
                alias = min(set_aliases)
                return f"{self.sources[alias]}, as {alias}"
        for secret, (file, accepted) in _SECRET_FILES.items():
            if path in (secret, accepted) and getattr(self.config, file) is not None:
                return f"{file} {getattr(self.config, file)}"
        if path in TIMINGS and "profile" in self.sources:
            return f"profile {self.config.profile} ({self.sources['profile']})"
        return "default"

    def validate(self) -> list[str]:
        """Check the configuration and return warnings, like `ClusterBootstrapConfig.validate`.

        In addition, warn if the user set an obsolete setting that has no effect, even to its default value.
        """
        return check(self.config, frozenset(self.sources))


def load_config(
    *,
    config_file: Path | None,
    environment: Mapping[str, str],
    flags: Mapping[str, Any],
    defaults: Mapping[str, Any] | None = None,
    problems: Problems | None = None,
) -> LoadedConfig:
    """Build a configuration from its sources, without validating the result.

    `flags` and `defaults` map dotted setting names to values. Flags whose value is None are skipped.

    By default, any error in a source raises `ConfigError`. To collect errors instead, pass a list as
    `problems`. Each invalid setting is then reported in that list and skipped. An unreadable file raises
    `ConfigError` in either case.
    """
    errors: Problems = [] if problems is None else problems
    if config_file is None and environment.get(CONFIG_VARIABLE):
        config_file = Path(environment[CONFIG_VARIABLE])
    merged: Layer = {}
    for layer in (
        {name: SourcedValue(value, "default") for name, value in (defaults or {}).items()},
        _read_environment(environment, errors),
        _read_toml(config_file, errors) if config_file is not None else {},
        _read_flags(flags, errors),
    ):
        _rename_cookie(layer, errors)
        # If this layer sets a secret or its file, discard the related settings from earlier layers.
        for secret, (file, accepted) in _SECRET_FILES.items():
            if secret in layer and file in layer:
                errors.append((secret, f"{layer[file].source}: give {secret} or {file}, not both"))
                del layer[secret]
            if secret in layer or file in layer:
                for other in {secret, file, accepted} - layer.keys():
                    merged.pop(other, None)
        # If this layer uses one name of a setting, discard the values that earlier layers gave its aliases.
        for aliases in _ALIAS_GROUPS:
            if aliases & layer.keys():
                errors += _alias_conflicts(layer, aliases)
                for other in aliases - layer.keys():
                    merged.pop(other, None)
        merged |= layer
    if errors and problems is None:
        raise ConfigError(*(text for _setting, text in errors))
    values = {name: value for name, (value, _source) in merged.items()}
    if values.get("admin_addr") == "":  # A container can override its image's variables, but not unset them.
        values["admin_addr"] = None
    sources = {name: source for name, (_value, source) in merged.items() if source != "default"}
    config = with_secret_files(_build_config(values))
    joined_config = with_joined(config)
    for name in JOINED_SETTINGS:
        if getattr(joined_config, name) != getattr(config, name):
            sources[name] = str(joined_config.data_path / JOINED_FILE)
    joined_config.sources = sources
    return LoadedConfig(joined_config, sources)


def _rename_cookie(layer: Layer, errors: Problems) -> None:
    """Move the value of `cookie` to `cluster_secret`, and report if the two disagree.

    If one of the two names has an empty value, the other one wins. This is needed because the environment
    file that ships with Aspen sets the cluster secret to an empty string.
    """
    cookie = layer.pop("cookie", None)
    if cookie is None:
        return
    if "cluster_secret" not in layer or not layer["cluster_secret"].value:
        layer["cluster_secret"] = cookie
    elif cookie.value and cookie.value != layer["cluster_secret"].value:
        errors.append(("cluster_secret", f"{cookie.source}: {COOKIE_DIFFERS}"))


def with_secret_files(config: ClusterBootstrapConfig) -> ClusterBootstrapConfig:
    """Return the configuration with its secrets read from `cluster_secret_file` and `admin_token_file`.

    Raises `ConfigError` if a file can't be read.
    """
    changes: dict[str, Any] = {}
    for secret, (file_setting, accepted) in _SECRET_FILES.items():
        file = getattr(config, file_setting)
        if file is not None:
            current, *others = read_secrets(file_setting, Path(file))
            changes[secret] = current
            changes[accepted] = list(dict.fromkeys([*getattr(config, accepted), *others]))
    return config.replace(**changes) if changes else config


def read_secrets(setting: str, file: Path) -> list[str]:
    """Return the non-empty lines of a secret file: the current secret, then any others to accept.

    Raises `ConfigError`, prefixed with `setting`, if the file is unreadable or empty.
    """
    try:
        text = _decode_secrets(read_bounded(file, SECRET_FILE_BYTES))
    except OSError as error:
        raise ConfigError(f"{setting}: can't read {file}: {describe_os_error(error)}") from None
    except NotText as error:
        raise ConfigError(f"{setting}: {file}, {error}") from None
    secrets = [line.strip() for line in text.splitlines() if line.strip()]
    if not secrets:
        raise ConfigError(f"{setting}: {file} is empty")
    return secrets


def _decode_secrets(data: bytes) -> str:
    """Take UTF-8 as it is. Without its byte-order mark, a secret would not decrypt the stored keys."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return decode_text(data)


def _alias_conflicts(layer: Layer, aliases: frozenset[str]) -> Iterator[tuple[str, str]]:
    """Report aliases that have different values in one layer, and remove all but the first of them."""
    if "dns_server.origins" in aliases:
        return  # `origin` is added to `origins`, so they can't conflict
    first, *others = sorted(aliases & layer.keys())
    for other in others:
        if layer[first].value != layer[other].value:
            source = layer[other].source
            yield first, f"{source}: {first} and {other} are the same setting, but have different values"
            del layer[other]


def variable_of(path: str) -> str:
    """Return the name of the environment variable for a dotted setting name."""
    return PREFIX + path.replace(".", "_").upper()


def _belongs_elsewhere(variable: str) -> bool:
    """Return True if a variable that names no setting is meant for another program, and so isn't a typo."""
    is_other = variable in _OTHER_VARIABLES or variable.startswith(_OTHER_PREFIXES)
    return is_other or not variable.startswith(PREFIX)


def _read_environment(environment: Mapping[str, str], errors: Problems) -> Layer:
    """Read the settings from the `ASPEN_*` environment variables."""
    setting_by_variable = {variable_of(path): path for path in setting_types()}
    layer: Layer = {}
    unknown = _UnknownNames(errors)
    for variable, text in sorted(environment.items()):
        if variable not in setting_by_variable and _belongs_elsewhere(variable):
            continue
        source = f"environment variable {variable}"
        if variable in setting_by_variable:
            _add_setting(layer, setting_by_variable[variable], text, source, errors, is_text=True)
        else:
            unknown.add(
                f"environment variable {shortened(variable)}: no such setting", variable, setting_by_variable
            )
    unknown.finish("the environment")
    return layer


def _read_toml(file: Path, errors: Problems) -> Layer:
    """Read the settings from a TOML file. Raises `ConfigError` if it is unreadable or not valid TOML."""
    name = shortened(str(file))
    try:
        document = read_toml(file)
    except OSError as error:
        raise ConfigError(f"can't read the configuration file {name}: {describe_os_error(error)}") from None
    except TomlError as error:
        raise ConfigError(f"{name}: invalid TOML: {error}") from None
    layer: Layer = {}
    unknown = _UnknownNames(errors)
    _flatten(document, "", str(file), layer, errors, unknown)
    unknown.finish(str(file))
    return layer


def _flatten(
    table: dict[str, Any], prefix: str, source: str, layer: Layer, errors: Problems, unknown: _UnknownNames
) -> None:
    """Add the settings of a TOML table and its subtables to `layer`."""
    types = setting_types()
    sections = {path.rpartition(".")[0] for path in types} - {""}
    for key, value in table.items():
        path = prefix + key
        if path in types:
            _add_setting(layer, path, value, source, errors)
        elif path not in sections:
            unknown.add(f"{source}: no such setting: {shortened(path)}", path, types)
        elif isinstance(value, dict):
            _flatten(value, path + ".", source, layer, errors, unknown)
        else:
            errors.append(("", f"{source}: {path} is a section, not a value"))


class _UnknownNames:
    """Reports the unknown setting names in one source.

    The first few names are reported individually, each with a suggestion of a similar valid name. Finding a
    suggestion is slow, so any further names are only counted.
    """

    def __init__(self, errors: Problems) -> None:
        self._errors = errors
        self._count = 0

    def add(self, problem: str, name: str, known: Mapping[str, Any]) -> None:
        self._count += 1
        if self._count <= CONFIG_PROBLEMS_LISTED:
            if name in FOREIGN_SETTING_HINTS:
                hint = f"; {FOREIGN_SETTING_HINTS[name]}"
            else:
                hint = suggestion(name, known)
            self._errors.append(("", problem + hint))

    def finish(self, source: str) -> None:
        more = self._count - CONFIG_PROBLEMS_LISTED
        if more > 0:
            self._errors.append(("", f"{source}: {more} more unknown settings"))


def option_settings() -> dict[str, str]:
    """Map each option name of `aspen node run` to its setting.

    If several settings have the same last component, such as `host` and `dns_server.host`, the top-level one
    wins.
    """
    # Top-level settings are listed first. Iterating in reverse makes them overwrite the nested ones.
    names = {path.rpartition(".")[2]: path for path in reversed(setting_types())}
    return names | {option: path for path, option in _OPTION_NAMES.items()}


def _read_flags(flags: Mapping[str, Any], errors: Problems) -> Layer:
    layer: Layer = {}
    for path, value in flags.items():
        if value is None:
            continue
        option = _OPTION_NAMES.get(path) or path.rpartition(".")[2]
        source = "flag --" + option.replace("_", "-")
        _add_setting(layer, path, value, source, errors, is_text=isinstance(value, str))
    return layer


def _add_setting(
    layer: Layer, path: str, value: Any, source: str, errors: Problems, *, is_text: bool = False
) -> None:
    """Add a value to a layer, or record an error if it has the wrong type."""
    try:
        layer[path] = SourcedValue(convert_value(path, value, is_text=is_text), source)
    except ConfigError as error:
        errors.append((path, f"{source}: {error}"))


def convert_value(path: str, value: Any, *, is_text: bool = False) -> Any:
    """Return a value in the type of its setting. Raises `ConfigError`.

    If `is_text` is true, the value is a string from a flag or a variable, and is parsed.
    """
    setting_type = setting_types()[path]
    if is_text and setting_type == list[str]:
        value = [part.strip() for part in value.split(",") if part.strip()]
    if path in LISTEN_SETTINGS and isinstance(value, list):
        if not value or not all(isinstance(entry, str) and entry for entry in value):
            raise ConfigError(f"{path}: the list must have one or more non-empty strings")
        value = ",".join(value)
    items = value if isinstance(value, list) else [value]
    if any(isinstance(item, str) and len(item) > CONFIG_TEXT_CHARS for item in items):
        raise ConfigError(f"{path}: a string is longer than {CONFIG_TEXT_CHARS} characters")
    if isinstance(value, str) and path.endswith(("_secs", "_ms")):
        try:
            value = parse_duration(value, "ms" if path.endswith("_ms") else "s", whole=True)
        except ValueError as error:
            raise ConfigError(f"{path}: {error}") from None
    try:
        return msgspec.convert(value, setting_type, strict=not is_text)
    except msgspec.ValidationError:
        raise ConfigError(wrong_type_message(path, value, setting_type)) from None


def _build_config(values: dict[str, Any]) -> ClusterBootstrapConfig:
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
        sso=SsoConfig(**sections.get("sso", {})),
    )


def suggestion(name: str, known: Mapping[str, Any]) -> str:
    import difflib  # only needed for errors, so don't slow down a normal start

    if len(name) > CONFIG_SHOWN_CHARS:
        return ""
    if name.lower().removeprefix("aspen_").startswith("cookie_"):  # as in `cookie_file`
        name = name.replace("cookie", "cluster_secret").replace("COOKIE", "CLUSTER_SECRET")
    close = difflib.get_close_matches(name, known.keys() - {"cookie", variable_of("cookie")}, n=1)
    return f" (did you mean {close[0]}?)" if close else ""
