"""`aspen config set`, `unset` and `list`: the settings that the members of a cluster share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import to_builtins
from msgspec.structs import replace

from aspen.cli.command import argument, option
from aspen.cli.common import Nodes, WritingNodes, printable, warn
from aspen.errors import InputError

if TYPE_CHECKING:
    from aspen.operations.config import ClusterConfig, SettingState, SharedSetting

_Publish = Annotated[bool, option("--publish", "Allow showing keys or private records to more clients.")]
_Force = Annotated[bool, option("--force", "Allow deleting packets, or an origin that ALIAS records need.")]


def set_settings(
    nodes: WritingNodes,
    pairs: Annotated[
        list[str],
        argument("NAME VALUE", "Settings and their values. Commas separate the items of a list."),
    ],
    publish: _Publish = False,
    force: _Force = False,
) -> None:
    """Change settings for the whole cluster, including members that join later.

    A name needs no section: forward_for means dns_server.forward_for. A node's own configuration still wins.
    """
    if len(pairs) % 2:
        raise InputError("give a value after each name, and separate the items of a list with commas")
    values = dict(zip(pairs[::2], pairs[1::2], strict=True))
    if 2 * len(values) < len(pairs):
        raise InputError("a setting is named more than once: separate the items of a list with commas")
    _show_change(nodes, nodes.call(lambda client: client.set_config(values, publish=publish, force=force)))


def unset_settings(
    nodes: WritingNodes,
    names: Annotated[list[str], argument("NAME", "The settings.")],
    publish: _Publish = False,
    force: _Force = False,
) -> None:
    """Remove the cluster's values of settings."""
    _show_change(nodes, nodes.call(lambda client: client.unset_config(*names, publish=publish, force=force)))


def list_settings(
    nodes: Nodes,
    names: Annotated[list[str] | None, argument("NAME", "Show only these settings.")] = None,
    show_all: Annotated[bool, option("--all", "Also show the settings that nobody has changed.")] = False,
) -> None:
    """List the settings that can be shared, with each member's value and its source."""
    from aspen.config.shared import shareable_name

    wanted = set(map(shareable_name, names or ()))
    config = nodes.call(lambda client: client.config())
    if wanted:
        config = replace(config, settings=[each for each in config.settings if each.name in wanted])
    elif not show_all:
        config = replace(config, settings=list(filter(_is_changed, config.settings)))
    labels = _labels(config)
    rows = [row for setting in config.settings for row in _rows(setting, labels)]
    nodes.show_table(to_builtins(config), ("setting", "value", "from", "members"), rows)
    if not rows:
        nodes.note("All settings have their defaults, which --all shows.")
    for member in config.members:
        if member.error:
            warn(f"the values of {labels[member.node_id]} are unknown: {member.error}")
    _warn_about_delays(config)


def _is_changed(setting: SharedSetting) -> bool:
    return setting.is_shared or any(state.source != "default" or state.error for state in setting.members)


def _rows(setting: SharedSetting, labels: Mapping[int, str]) -> Iterator[tuple[str, ...]]:
    """Yield a row for each combination of value and source, starting with the cluster's."""
    groups: dict[tuple[str, str], list[str]] = {}
    if setting.is_shared:
        groups[_text(setting.value), "cluster"] = []
    for state in setting.members:
        groups.setdefault((_text(state.value), _source(state)), []).append(labels[state.node_id])
    for (value, source), members in groups.items():
        who = "all" if len(members) == len(labels) else ", ".join(members)
        yield setting.name, value, source, who or "none"


def _source(state: SettingState) -> str:
    if state.source == "cluster" and (state.error or state.awaits_restart):
        return "cluster, earlier"
    return state.origin or state.source


def _show_change(nodes: Nodes, config: ClusterConfig) -> None:
    lines = [
        f"set {each.name} to {printable(_text(each.value))}" if each.is_shared else f"unset {each.name}"
        for each in config.settings
    ]
    nodes.show(to_builtins(config), "\n".join(lines))
    labels = _labels(config)
    for setting in config.settings:
        for state in setting.members:
            if state.source == "local":
                warn(f"{labels[state.node_id]} keeps its own {setting.name}, from {state.origin}")
            elif state.source == "inherited" and not setting.is_shared:
                warn(f"{labels[state.node_id]} uses the {setting.name} that it inherited when it joined")
    for member in config.members:
        if member.error:
            warn(f"{labels[member.node_id]} will get the change later: {member.error}")
    _warn_about_delays(config)


def _warn_about_delays(config: ClusterConfig) -> None:
    """Explain why shared values have no effect yet."""
    labels = _labels(config)
    for setting in config.settings:
        if waiting := [labels[state.node_id] for state in setting.members if state.awaits_restart]:
            warn(f"{setting.name} takes effect after a restart of {', '.join(waiting)}")
        for state in setting.members:
            if state.error:
                warn(f"{labels[state.node_id]} keeps its last value of {setting.name}: {state.error}")
    for text in config.warnings:
        warn(text)


def _labels(config: ClusterConfig) -> dict[int, str]:
    from aspen.cluster.health.merge import member_labels

    return member_labels({member.node_id: member.name for member in config.members})


def _text(value: Any) -> str:
    """Format a value as `aspen config set` reads it."""
    if isinstance(value, bool):
        return str(value).lower()
    if value is None:
        return "–"
    text = ",".join(value) if isinstance(value, list) else str(value)
    return text or '""'
