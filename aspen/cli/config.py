"""`aspen config`: a node's settings, where each value comes from, and whether the node can use them."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from aspen.cli.command import Group, Options, argument, option
from aspen.cli.common import Output, print_json, print_table
from aspen.errors import CertificateError, ConfigError, TicketError
from aspen.limits import CONFIG_TEXT_CHARS

if TYPE_CHECKING:
    from aspen.cli.node.installed import Unit
    from aspen.config.sources import LoadedConfig, Problems

app = Group(
    "Show and check a node's configuration.\n\n"
    "Later sources replace earlier ones: defaults, ASPEN_* variables, TOML file, flags of `aspen node run`."
)

# Settings that are often given only when a node is started.
_GIVEN_AT_START: Final = {"node_id": 1, "cluster_secret": "stands in for the real one"}
# … and the settings with which the node receives them when it joins its cluster.
_TOLD_BY: Final = {"node_id": ("ticket", "auto_cluster", "init"), "cluster_secret": ("ticket",)}

_INSTALLED: Final = Path("/etc/aspen/aspen.toml")
_NAME: Final = re.compile(r"[a-z_]+")


class ConfigFile(Options):
    def __init__(
        self,
        file: Annotated[Path | None, argument("FILE", "The node's TOML file.")] = None,
        config: Annotated[Path | None, option("--config FILE", "Another way to name FILE.")] = None,
    ) -> None:
        self.path = config or file


Origin = Annotated[bool, option("--origin", "Show all settings, and the source of each value.")]


@app.command()
def check(file: ConfigFile, output: Output, origin: Origin = False) -> None:
    """Check a configuration (the environment and FILE) as a node does when it starts.

    Exits 2 if a node would refuse it. The node id and the cluster secret may be missing, because they are
    often given only at the start; the command then says that they are still needed.
    """
    problems: Problems = []
    loaded, overruled, unit = load(file.path, problems)
    missing, warnings, security = checked(loaded, problems)
    warnings = [*warnings, *overruled]
    rows = _rows(loaded, everything=origin)
    if output.as_json:
        # Scripts compare these values, so the cluster secret keeps its released name here.
        needed = ["cookie" if name == "cluster_secret" else name for name in missing]
        told = {"valid": True, "settings": _document(rows), "still_needed": needed, "warnings": warnings}
        print_json({**told, "security": security, "unit": unit.name if unit else None})
        return
    if unit is not None:
        print(f"Read as {unit.name} does, with the environment and the flags that it gives the node.")
    if rows:
        _print_settings(rows, with_origin=True)
    print_table(None, ("security", ""), list(security.items()))
    for text in warnings:
        print(f"warning: {text}")
    for name in missing:
        print(f"still needed to start a node: {name} (or {' or '.join(_TOLD_BY[name])})")
    if missing and file.path is None and _INSTALLED.parent.is_dir():
        print(f"The installed node has settings of its own: aspen config check {_INSTALLED}")
    print("The configuration is valid.")


@app.command()
def show(file: ConfigFile, output: Output, origin: Origin = False) -> None:
    """Show all settings as a node would use them, without secrets. They are not checked."""
    loaded, _overruled, _unit = load(file.path)
    rows = _rows(loaded, everything=True)
    output.show(_document(rows), lambda: _print_settings(rows, with_origin=origin))


def load(file: Path | None, problems: Problems | None = None) -> tuple[LoadedConfig, list[str], Unit | None]:
    """The configuration as a node would use it, warnings about settings that were overruled, and the unit
    that starts the node. For `problems` see `load_config`."""
    from aspen.cli.node.installed import as_node_of, unit_of
    from aspen.config.security import apply_security_defaults
    from aspen.config.sources import NODE_DEFAULTS, load_config

    unit = unit_of(file)
    absolute = file.absolute() if file is not None and unit is not None else file
    with as_node_of(unit):
        loaded = load_config(
            config_file=absolute,
            environment=os.environ if unit is None else unit.environment,
            flags={} if unit is None else unit.flags,
            defaults=NODE_DEFAULTS,
            problems=problems,
        )
    overruled = apply_security_defaults(loaded.config)
    for path in overruled:
        loaded.sources[path] += " (overruled)"
    return loaded, list(overruled.values()), unit


def checked(loaded: LoadedConfig, problems: Problems) -> tuple[list[str], list[str], Mapping[str, str]]:
    """Settings still missing, warnings, the report on security. Raises `ConfigError` with all problems."""
    from aspen.config.security import security_report
    from aspen.config.sources import LoadedConfig
    from aspen.discovery.core.join import parse_ticket

    if loaded.config.ticket:
        try:
            parse_ticket(loaded.config.ticket)
        except TicketError as error:
            problems.append(("ticket", f"ticket: {error}"))
    missing = [
        name
        for name in _GIVEN_AT_START
        if not any(getattr(loaded.config, setting) for setting in (name, *_TOLD_BY[name]))
    ]
    stand_ins = {name: _GIVEN_AT_START[name] for name in missing if name not in loaded.sources}
    complete = LoadedConfig(loaded.config.replace(**stand_ins), loaded.sources)
    try:
        warnings = complete.validate()
    except ConfigError as error:
        # Ignored settings have their defaults now; problems with those would be misleading.
        left_out = {path.rpartition(".")[2] for path, _text in problems}
        problems += [("", text) for text in error.problems if not left_out & set(_NAME.findall(text))]
    if problems:
        raise ConfigError(*(text for _setting, text in problems))
    https = loaded.config.dns_server.https_config
    if https is not None and https.cert_file and https.key_file:
        from aspen.tls.certificates import Files

        try:
            Files(Path(https.cert_file), Path(https.key_file)).load(0)
        except CertificateError as error:  # no problem yet: the files may be for another machine
            warnings = [*warnings, f"a node doesn't start with this certificate: {error}"]
    return missing, warnings, security_report(loaded.config, loaded.origin)


def _rows(loaded: LoadedConfig, *, everything: bool) -> list[tuple[str, Any, str]]:
    """Name, value and origin of what was given, or of every setting."""
    from aspen.config import RENAMED_SETTINGS, SECRET_SETTINGS, settings
    from aspen.config.sources import OTHER_SPELLINGS

    rows = []
    for path, value, _default in sorted(settings(loaded.config), key=lambda setting: setting[0]):
        if path in RENAMED_SETTINGS and path not in loaded.old_names:
            continue
        given = RENAMED_SETTINGS.get(path, path) in loaded.sources
        if not given and (not everything or path in OTHER_SPELLINGS):
            continue
        shown = value if value is None or isinstance(value, bool | int | float | list) else str(value)
        if path in SECRET_SETTINGS and value:
            shown = "(secret)"
        rows.append((path, shown, loaded.origin(path)))
    return rows


def _document(rows: list[tuple[str, Any, str]]) -> dict[str, Any]:
    """Return the rows as JSON. A renamed setting appears under both names, because scripts read either."""
    from aspen.config import RENAMED_SETTINGS

    document = {name: {"value": value, "source": source} for name, value, source in rows}
    for old, new in RENAMED_SETTINGS.items():
        if new in document:
            document[old] = document[new]
    return document


def _print_settings(rows: list[tuple[str, Any, str]], *, with_origin: bool) -> None:
    from aspen.config.values import shortened

    def text(value: Any) -> str:
        if isinstance(value, list):  # of thousands of keys, say; --json has it whole
            return shortened(", ".join(map(str, value)), CONFIG_TEXT_CHARS) or "–"
        return "–" if value is None or value == "" else str(value)

    columns = ("setting", "value", "from") if with_origin else ("setting", "value")
    print_table(None, columns, [(name, text(value), origin)[: len(columns)] for name, value, origin in rows])
