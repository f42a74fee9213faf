"""The cluster as a source of settings. It can provide those that are declared `Shared` or `SharedAtStart`.

In increasing order of precedence, such a setting comes from its default, from the member that admitted this
node to the cluster (*inherited*), from `aspen config set` (*shared*), or from the node's own configuration.

The shared values are checked when they are set, but may still contradict one member's own configuration.
That member must keep running, so `adopt` takes as many of them as it can, and keeps the others as they were.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec

from aspen.config.cluster import ClusterBootstrapConfig, setting_types, shareable_errors
from aspen.config.received import read_received
from aspen.config.sections import HttpsConfig
from aspen.config.sources import LoadedConfig, convert_value, suggestion
from aspen.config.values import Sharing, declared_settings, field_docs, settings, shortened
from aspen.errors import ConfigError

Values = Mapping[str, Any]
"""Values of settings, by dotted name."""

_ORIGINS: Final = "dns_server.origins"
_ORIGIN: Final = "dns_server.origin"
_HTTPS: Final = "dns_server.https_config"
_OWN_CERTIFICATE_SETTINGS: Final = ("cert_mode", "domains", "letsencrypt_prod", "acme_challenge")


@cache
def shareable_settings() -> dict[str, Sharing]:
    declared = declared_settings(ClusterBootstrapConfig)
    return {name: setting.sharing for name, setting in declared.items() if setting.sharing is not None}


@cache
def shareable_descriptions() -> dict[str, str]:
    """Return the docstring of each shareable setting, in which names and values are between backticks."""
    declared = declared_settings(ClusterBootstrapConfig)
    return {
        name: field_docs(declared[name].section)[name.rpartition(".")[2]] for name in shareable_settings()
    }


def default_config() -> ClusterBootstrapConfig:
    """Return the default settings, including those of the optional section."""
    config = ClusterBootstrapConfig()
    config.dns_server.https_config = HttpsConfig()
    return config


def shareable_defaults() -> dict[str, Any]:
    return {name: default for name, _, default in settings(default_config()) if name in shareable_settings()}


def shareable_name(name_untrusted: str) -> str:
    """Return the dotted name of a shareable setting, whose section may be omitted. Raises `ConfigError`."""
    names = {name.rpartition(".")[2]: name for name in shareable_settings()}
    names |= {name: name for name in shareable_settings()}
    names |= dict.fromkeys(("origin", _ORIGIN), _ORIGINS)
    if name_untrusted in names:
        return names[name_untrusted]
    if name_untrusted.removeprefix(f"{_HTTPS}.") in _OWN_CERTIFICATE_SETTINGS:
        raise ConfigError(
            f"{name_untrusted} can't be shared: to give all members a certificate from Let's Encrypt, on "
            "port 443, run `aspen config set acme_domains NAME`"
        )
    if any(name_untrusted in (name, name.rpartition(".")[2]) for name in setting_types()):
        raise ConfigError(f"{name_untrusted} can't be shared: set it in each node's own configuration")
    raise ConfigError(f"no such setting: {shortened(name_untrusted)}{suggestion(name_untrusted, names)}")


def shareable_values(config: ClusterBootstrapConfig) -> dict[str, Any]:
    values = {name: value for name, value, _default in settings(config) if name in shareable_settings()}
    return shareable_defaults() | values | {_ORIGINS: list(config.dns_server.all_origins)}


def local_sources(config: ClusterBootstrapConfig) -> dict[str, str]:
    """Describe the source of each shareable setting that a node's own configuration has.

    A configuration that was built in Python has only those that differ from their defaults.
    """
    sources = {name: "program" for name, value, default in settings(config) if value != default}
    sources.update(config.sources)
    if _ORIGIN in sources:
        sources.setdefault(_ORIGINS, sources[_ORIGIN])
    return {name: source for name, source in sources.items() if name in shareable_settings()}


def with_values(config: ClusterBootstrapConfig, values: Values) -> ClusterBootstrapConfig:
    """Return a copy with other values of shareable settings. Raises `ConfigError` if a type is wrong."""
    changes: dict[str, dict[str, Any]] = {}
    for name, value in values.items():
        if name not in shareable_settings():
            raise ConfigError(f"this version of Aspen can't share {shortened(name)}")
        section, _, field = name.rpartition(".")
        changes.setdefault(section, {})[field] = convert_value(name, value)
    https_fields = changes.pop(_HTTPS, {})
    https = config.dns_server.https_config
    if https_fields and https is not None:  # Adding the section would open ports.
        changes.setdefault("dns_server", {})["https_config"] = msgspec.structs.replace(https, **https_fields)
    sections = {
        section: msgspec.structs.replace(getattr(config, section), **fields)
        for section, fields in changes.items()
    }
    return config.replace(**sections)


class Adoption(NamedTuple):
    values: dict[str, Any]
    errors: dict[str, str]
    """For each setting that has kept its last value, the reason."""


def adopt(wanted: Values, last: Values, find_error: Callable[[Values], str]) -> Adoption:
    """Go from the `last` values to the `wanted` ones, as far as `find_error` returns nothing."""
    if not find_error(wanted):
        return Adoption(dict(wanted), {})
    # The node's own configuration may have changed since it used the last values.
    values = adopt(last, {}, find_error).values if last else {}
    errors = dict.fromkeys(sorted(wanted.keys() | values.keys()), "")
    has_progressed = True
    while has_progressed:  # One change may allow another, as `resolvers` allows `forward_for`.
        has_progressed = False
        for name in list(errors):
            candidate = {other: value for other, value in values.items() if other != name}
            if name in wanted:
                candidate[name] = wanted[name]
            errors[name] = find_error(candidate)
            if not errors[name]:
                del errors[name]
                values = candidate
                has_progressed = True
    return Adoption(values, errors)


def with_received(loaded: LoadedConfig) -> LoadedConfig:
    """Add the values that a node last adopted, without opening its store. Raises `ConfigError`."""
    local = loaded.config

    def find_error(values: Values) -> str:
        try:
            return next(shareable_errors(with_values(local, values), local.dns_addresses), "")
        except ConfigError as error:
            return str(error)

    received = read_received(local.data_path)
    if not received.adopted or find_error({}):  # A node's own configuration must be valid by itself.
        return loaded
    overridden = local_sources(local)
    wanted = {name: value for name, value in received.adopted.items() if name not in overridden}
    values = adopt(wanted, {}, find_error).values
    sources = {name: "inherited" if received.is_inherited(name) else "cluster" for name in values}
    return LoadedConfig(with_values(local, values), loaded.sources | sources)
