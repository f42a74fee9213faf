"""Reads and writes `<data_dir>/joined.toml`, the settings that a node received when it joined its cluster.

The file contains the node ID, the cluster secret and the other members. Because of the secret, only the
file's owner can read it (mode 0600). It is written once, after the node has joined or bootstrapped a cluster,
and is read at every start. The node's configuration takes precedence over this file. To change the cluster
secret, set it in the configuration instead of editing this file.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import msgspec

from aspen.base.files import describe_denied_access, describe_os_error, replace_file
from aspen.config.cluster import ClusterBootstrapConfig
from aspen.config.values import TomlError, parse_peer, read_toml, short_repr, shortened
from aspen.errors import ConfigError

JOINED_FILE: Final = "joined.toml"
_CLUSTER_ID: Final = re.compile("[0-9a-f]{32}")
JOINED_SETTINGS: Final = ("node_id", "cluster_secret", "peers", "learner", "init")
"""The settings that the file can provide."""
_HEADER: Final = (
    "# Written by Aspen when this node joined its cluster. It contains the cluster secret: keep it private.\n"
    "# The node's configuration overrides these values. Without this file, the node has to join again.\n"
)


class Joined(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The contents of `joined.toml`. The field names are the file's keys, so they must not change."""

    cluster_id: str = ""
    """The cluster ID in hexadecimal, or empty if the cluster has not been bootstrapped yet."""
    node_id: int
    cookie: str = ""
    """The cluster secret, under its old name."""
    peers: tuple[str, ...] = ()
    learner: bool = False
    """Whether the node joined as a learner."""
    init: bool = False
    """Whether this node bootstraps the cluster."""

    def __post_init__(self) -> None:
        if self.cluster_id and not _CLUSTER_ID.fullmatch(self.cluster_id):
            raise ValueError(f"cluster_id must be 32 hexadecimal digits, not {short_repr(self.cluster_id)}")


def read_joined(data_dir: Path) -> Joined | None:
    """Read the file, or return None if it doesn't exist. Raises `ConfigError` if it is invalid."""
    file = data_dir / JOINED_FILE
    try:
        return msgspec.convert(read_toml(file), Joined)
    except FileNotFoundError, NotADirectoryError:
        return None
    except PermissionError:
        raise ConfigError(describe_denied_access(file)) from None
    except OSError as error:
        raise ConfigError(f"can't read {shortened(str(file))}: {describe_os_error(error)}") from None
    except (TomlError, msgspec.ValidationError) as error:
        raise ConfigError(f"{file}: the file is damaged or was edited: {error}") from None


def write_joined(data_dir: Path, joined: Joined) -> None:
    """Write the file atomically and durably. Raises `OSError` on failure."""
    import tomli_w  # Most commands only read the configuration.

    text = tomli_w.dumps(msgspec.structs.asdict(joined))
    replace_file(data_dir / JOINED_FILE, (_HEADER + text).encode())


def with_joined(config: ClusterBootstrapConfig) -> ClusterBootstrapConfig:
    """Return the configuration completed from `joined.toml`. Raises `ConfigError` if they conflict."""
    joined = read_joined(config.data_path)
    if joined is None:
        return config
    file = config.data_path / JOINED_FILE
    # With `auto_cluster`, a node whose ID was already in use has been assigned a different one.
    if config.node_id not in (0, joined.node_id) and not config.auto_cluster:
        raise ConfigError(f"node_id is {config.node_id}, but this node joined as {joined.node_id} ({file})")
    uses_auto_cluster = config.auto_cluster > 0
    configured_peers = [text for text in config.peers if _is_usable_peer(text, joined, uses_auto_cluster)]
    configured_ids = {parse_peer(text).node_id for text in configured_peers}
    other_peers = [text for text in joined.peers if parse_peer(text).node_id not in configured_ids]
    return config.replace(
        node_id=joined.node_id,
        cluster_secret=config.cluster_secret or joined.cookie,
        data_dir=config.data_path,
        peers=[*configured_peers, *other_peers],
        learner=config.learner or joined.learner,
        # The configured `init` is ignored, because a node that has joined must not bootstrap a new cluster.
        # The file's `init` is dropped if `ticket` or `auto_cluster` is set, because validation would reject
        # that combination.
        init=joined.init and not (config.ticket or config.auto_cluster),
    )


def _is_usable_peer(text: str, joined: Joined, uses_auto_cluster: bool) -> bool:
    """Return False for an entry of `peers` that contradicts the outcome of an automatic bootstrap.

    During an automatic bootstrap, the nodes use `peers` only to find each other, and then agree on their node
    IDs. The agreed IDs are stored in `joined.toml`, and take precedence over the IDs in `peers`.

    The node that bootstraps the cluster is stricter, because all of its peers become initial members. It
    ignores every peer that did not take part in the agreement.
    """
    peer = parse_peer(text)
    agreed_ids = {other.node_id: other.endpoint_id for other in map(parse_peer, joined.peers)}
    reuses_agreed_id = peer.node_id in agreed_ids or peer.endpoint_id in agreed_ids.values()
    if joined.init or (uses_auto_cluster and reuses_agreed_id):
        return agreed_ids.get(peer.node_id) == peer.endpoint_id
    return True
