"""The first step of a migration, which needs no node: finds whatever would make a later step fail."""

from __future__ import annotations

import secrets
import tempfile
from pathlib import Path

from aspen.base.files import describe_os_error
from aspen.config.sources import NODE_DEFAULTS, load_config
from aspen.errors import CertificateError, ConfigError, InputError
from aspen.tools.migrate.iroh.certificate import (
    copy_certificate,
    find_certificate,
    read_certificate,
    share_with_service,
)
from aspen.tools.migrate.iroh.config import IrohServer
from aspen.tools.migrate.iroh.packets import check_packets
from aspen.tools.migrate.iroh.settings import Translation, translate
from aspen.tools.migrate.iroh.store import read_payloads
from aspen.tools.migrate.iroh.zones import check_origins


class Preparation(Translation):
    """The JSON output of `--config-only` and `--standby`."""

    obstacles: list[str]
    """What would fail later."""


def prepare(server: IrohServer, cert_dir: Path | None, *, standby: bool) -> Preparation:
    """Translate and check a server, and copy its certificate. Raises `InputError` or `OSError`."""
    obstacles = []
    advice = []
    copied = None
    if (files := find_certificate(server)) is not None:
        try:
            bundle = read_certificate(files)
        except CertificateError as error:
            obstacles.append(f"https: the old certificate can't be used: {error}")
        else:
            if cert_dir is None:
                advice.append("https: add --cert-dir /etc/aspen, so that the service has the old certificate")
            else:
                copied = copy_certificate(bundle, cert_dir)
                if not share_with_service(copied):
                    advice.append(f"https: only you can read the copies in {cert_dir}: give the node access")
    elif cert_dir is not None:
        advice.append("--cert-dir has no effect, because the old server stores no certificate")

    obstacles += _check_settings(translate(server, copied).config)
    obstacles += check_origins(server.config.dns)
    try:
        # These are no obstacles: anyone can publish a bad packet, and the node may get higher limits.
        advice += check_packets(read_payloads(server.data_dir), server.config.zone_store.eviction_s)
    except InputError as error:
        obstacles.append(str(error))
    except OSError as error:
        obstacles.append(f"can't read the store in {server.data_dir}: {describe_os_error(error)}")
    translation = translate(server, copied, standby=standby)
    return Preparation(translation.config, [*advice, *translation.problems], obstacles)


def _check_settings(config: str) -> list[str]:
    """Load the settings as a new node would."""
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "aspen.toml")
        file.write_text(config, "utf-8", "surrogateescape")
        flags = {"cluster_secret": secrets.token_hex(), "data_dir": directory}
        try:
            load_config(config_file=file, environment={}, flags=flags, defaults=NODE_DEFAULTS).validate()
        except ConfigError as error:
            return [f"the node won't start: {problem}" for problem in error.problems]
    return []
