"""`<data_dir>/joined.toml`: settings that a node received when it joined or founded its cluster.

The file has the node id, the cluster secret and the other members. It is written once, before the node first
starts as a member, and read at each start. Values of the configuration replace those of the file, so a new
cluster secret is set there. Only the owner can read the file (mode 0600).
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Final

import msgspec

from aspen.base.files import reason, replace_file
from aspen.config.cluster import ClusterBootstrapConfig
from aspen.config.values import TomlError, parse_peer, read_toml, shortened, shown
from aspen.errors import ConfigError

JOINED_FILE: Final = "joined.toml"
_CLUSTER_ID: Final = re.compile("[0-9a-f]{32}")
LEARNT: Final = ("node_id", "cluster_secret", "peers", "learner", "init")
"""The settings that the file can contain."""
_HEADER: Final = (
    "# Written by Aspen when this node joined its cluster. It contains the cluster secret: keep it private.\n"
    "# Values of the configuration replace these. Without this file the node would have to join again.\n"
)


class Joined(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    cluster_id: str = ""
    """Hexadecimal; empty until the cluster is founded."""
    node_id: int
    cookie: str = ""
    peers: tuple[str, ...] = ()
    learner: bool = False
    """Whether the node joined without a vote."""
    init: bool = False
    """Whether this node founds the cluster."""

    def __post_init__(self) -> None:
        if self.cluster_id and not _CLUSTER_ID.fullmatch(self.cluster_id):
            raise ValueError(f"cluster_id is {shown(self.cluster_id)}, and not 32 hexadecimal digits")


def read_joined(data_dir: Path) -> Joined | None:
    """The content; None if the node never joined. Raises `ConfigError` that names the file."""
    file = data_dir / JOINED_FILE
    try:
        return msgspec.convert(read_toml(file), Joined)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise ConfigError(f"can't read {shortened(str(file))}: {reason(error)}") from None
    except (TomlError, msgspec.ValidationError) as error:
        raise ConfigError(f"{file}: not what Aspen wrote there: {error}") from None


def write_joined(data_dir: Path, joined: Joined) -> None:
    """The file is on disk when this returns. Raises `OSError`."""
    values = msgspec.structs.asdict(joined)
    text = "".join(f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in values.items())
    text = text.replace("\x7f", "\\u007f")  # the one difference between JSON's strings and TOML's
    replace_file(data_dir / JOINED_FILE, (_HEADER + text).encode())


def with_joined(config: ClusterBootstrapConfig) -> ClusterBootstrapConfig:
    """The configuration, with missing values from the file. Raises `ConfigError`."""
    joined = read_joined(config.data_path)
    if joined is None:
        return config
    file = config.data_path / JOINED_FILE
    # With `auto_cluster`, a node whose id was taken has joined under another one.
    if config.node_id not in (0, joined.node_id) and not config.auto_cluster:
        raise ConfigError(f"node_id is {config.node_id}, but this node joined as {joined.node_id} ({file})")
    given = [text for text in config.peers if _agrees(text, joined, founding=config.auto_cluster > 0)]
    known = {parse_peer(text).node_id for text in given}
    return config.replace(
        node_id=joined.node_id,
        cluster_secret=config.cluster_secret or joined.cookie,
        data_dir=config.data_path,
        peers=[*given, *(text for text in joined.peers if parse_peer(text).node_id not in known)],
        learner=config.learner or joined.learner,
        # A node that has joined founds nothing, whatever its settings say.
        init=joined.init and not (config.ticket or config.auto_cluster),  # which can't be combined
    )


def _agrees(text: str, joined: Joined, *, founding: bool) -> bool:
    """Whether an entry of `peers` counts. Nodes that found a cluster use `peers` only to find each other:
    node ids are what they agreed on, and nodes that took no part are no founders."""
    peer = parse_peer(text)
    agreed = {other.node_id: other.endpoint_id for other in map(parse_peer, joined.peers)}
    if joined.init or (founding and (peer.node_id in agreed or peer.endpoint_id in agreed.values())):
        return agreed.get(peer.node_id) == peer.endpoint_id
    return True
