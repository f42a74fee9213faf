"""Checks a backup and its cluster secret for `aspen setup --restore`, and restores it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from aspen.cli.cluster.commands import backup_progress, warn_if_stalled, warn_of_suspect_clock
from aspen.cli.common import warn
from aspen.cli.setup.files import SECRET_VARIABLE
from aspen.cli.setup.machine import Machine
from aspen.cli.setup.questions import Questions
from aspen.cluster import offline
from aspen.cluster.live_config import SHARED_VALUES
from aspen.cluster.notifications.destinations import DESTINATIONS
from aspen.errors import AspenError, BackupError, CertificateError, InputError
from aspen.identity import ClusterSecrets
from aspen.node.identity import IDENTITY_FILE
from aspen.state.key_encryption import KeyEncryptor
from aspen.state.store.backup_format import Decoder
from aspen.state.zones.apply import SEALED_RINGS
from aspen.transport.tls.certificates import CERTIFICATE

_FIRST_NODE_ID: Final = 1


@dataclass(frozen=True, kw_only=True)
class Backup:
    """An intact backup that this version can restore."""

    file: Path
    digest: str
    created_at_ms: int
    shared_values: Mapping[str, Any]
    encrypted: Mapping[str, bytes] = field(repr=False)
    """The values that are encrypted with the cluster secret, by the name of their setting."""

    def describe(self) -> str:
        return f"the backup of {datetime.fromtimestamp(self.created_at_ms // 1_000, UTC):%Y-%m-%d %H:%M} UTC"


def read_backup(file: Path) -> Backup:
    if not file.is_file():  # A pipe could be read only once.
        raise InputError(f"--restore needs a backup file, but {file} isn't one")
    decoder = Decoder()
    prefixes = (SHARED_VALUES.name, CERTIFICATE, SEALED_RINGS.prefix, DESTINATIONS.prefix)
    try:
        with file.open("rb") as source, backup_progress("verified") as show_progress:
            settings = offline.read_settings(source, decoder, show_progress, prefixes)
    except BackupError as error:
        raise AspenError(f"{file} can't be restored ({error}), so nothing was changed") from None
    assert decoder.header is not None  # `Decoder.finish` rejects a file without a header.
    warn_if_stalled(decoder.header)
    return Backup(
        file=file.absolute(),
        digest=decoder.finish().digest.hex(),
        created_at_ms=decoder.header.created_at_ms,
        shared_values=SHARED_VALUES.decode(settings.get(SHARED_VALUES.name)) or {},
        encrypted=dict(_ciphertexts(settings)),
    )


def _ciphertexts(settings: Mapping[str, bytes]) -> Iterator[tuple[str, bytes]]:
    for name, value in settings.items():
        if name.startswith(DESTINATIONS.prefix):
            yield name, DESTINATIONS.codec.decode(value).sealed_url
        elif name == CERTIFICATE or name.startswith(SEALED_RINGS.prefix):
            yield name, value


def find_secret(machine: Machine, questions: Questions, backup: Backup) -> str:
    """Return the backup's cluster secret. Any secret fits a backup in which nothing is encrypted."""
    config = machine.config()
    exported = os.environ.get(SECRET_VARIABLE, "")
    if config.cluster_secret and exported not in ("", config.cluster_secret):
        raise InputError(f"{SECRET_VARIABLE} differs from the one in {machine.environment_file}: remove one")
    secret = config.cluster_secret or exported or questions.cluster_secret()
    if not secret:
        raise InputError(
            f"a restore needs the backup's cluster secret: put back {machine.environment_file}, set "
            f"{SECRET_VARIABLE}, or run this command on a terminal"
        )
    encryptor = KeyEncryptor(ClusterSecrets.of([secret, *config.cluster_secret_accepted]))
    if backup.encrypted and not _decrypts_any(encryptor, backup.encrypted):
        source = f"in {machine.environment_file}" if config.cluster_secret else "that you gave"
        raise AspenError(
            f"the cluster secret {source} doesn't decrypt this backup, so nothing was changed. Use the "
            "secret that the cluster had when the backup was taken"
        )
    if not backup.encrypted and not config.cluster_secret:
        # A typo does no harm to this restore, but the operator's copy wouldn't decrypt later backups.
        warn(
            "nothing in this backup is encrypted, so the cluster secret can't be checked. Later backups need "
            f"the one that you gave: afterwards, save a new copy of {machine.environment_file}"
        )
    return secret


def _decrypts_any(encryptor: KeyEncryptor, encrypted: Mapping[str, bytes]) -> bool:
    """One value is proof enough. The cluster itself may have been unable to decrypt another."""
    for name, ciphertext in encrypted.items():
        with suppress(CertificateError):
            encryptor.open(name, ciphertext)
            return True
    return False


def restore_cluster(machine: Machine, backup: Backup) -> None:
    """Make this node the only voter of a new cluster with the backup's data."""
    config = machine.config()
    data_dir = machine.data_dir
    node_id = config.node_id or _FIRST_NODE_ID
    addresses = config.advertised_addresses(config.quic_port) or ((config.quic_host, config.quic_port),)
    with backup.file.open("rb") as source, backup_progress("restored") as show_progress:
        restored = offline.restore(
            source, data_dir, node_id, data_dir / IDENTITY_FILE, addresses, show_progress, above=0
        )
    warn_of_suspect_clock(restored.numbering, revision_above=None)
