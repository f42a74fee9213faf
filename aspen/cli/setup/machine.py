"""The machine that is being set up: its files, its service account and systemd."""

from __future__ import annotations

import fcntl
import os
import pwd
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from aspen.base import limits
from aspen.base.files import create_file, sync_directory
from aspen.base.files import read_text as read_saved_text
from aspen.cli.doctor.machine import lock_holder
from aspen.cli.node.environment_file import parse_environment_file
from aspen.cli.node.installed import Unit, as_unit_user, find_unit
from aspen.cli.setup.files import with_variables
from aspen.config import ClusterBootstrapConfig
from aspen.config.sources import NODE_DEFAULTS, load_config
from aspen.errors import AspenError, ConfigError
from aspen.transport.tls.certificates import SelfSigned

# The lifetime of a certificate from `aspen setup`.
_TLS_SETUP_CERTIFICATE_DAYS: Final = 824

SERVICE: Final = "aspen.service"
BACKUP_TIMER: Final = "aspen-backup.timer"
SEE_LOG: Final = "see `journalctl --unit aspen.service`"


class Machine:
    def __init__(
        self, config_dir: Path = Path("/etc/aspen"), data_dir: Path = Path("/var/lib/aspen")
    ) -> None:
        self.config_file = config_dir / "aspen.toml"
        self.environment_file = config_dir / "aspen.env"
        self.certificate_file = config_dir / "self-signed.pem"
        self.key_file = config_dir / "self-signed.key"
        self.pending_file = config_dir / "setup-pending.json"
        """The settings for a new cluster. The file exists until the cluster has stored them."""
        self.restoring_file = config_dir / "setup-restoring"
        """The digest of the backup that is being restored. The file exists until that node has been tried."""
        self._defaults = {**NODE_DEFAULTS, "data_dir": str(data_dir)}
        self.data_dir = self.config().data_path
        if not self.data_dir.is_absolute():
            raise ConfigError(f"data_dir must be an absolute path: see {self.config().sources['data_dir']}")
        unit = self._unit()
        self.has_service = bool(unit.active_state)
        """Whether systemd is running, and has Aspen's units."""
        self._account = pwd.getpwuid(os.geteuid())
        with suppress(KeyError):  # Without systemd, the installation creates no account.
            self._account = pwd.getpwnam(unit.user)

    def _unit(self) -> Unit:
        """Return the installed unit, or the equivalent of `run_command` if there is none."""
        environment = dict(parse_environment_file(read_text(self.environment_file)))
        return find_unit(self.config_file) or Unit(SERVICE, environment, flags={})

    def variables(self) -> dict[str, str]:
        return self._unit().environment

    def config(self, overrides: Mapping[str, Any] | None = None) -> ClusterBootstrapConfig:
        """Return the configuration as the service would see it now, without validating it."""
        unit = self._unit()
        return load_config(
            config_file=self.config_file if self.config_file.exists() else None,
            environment=unit.environment,
            flags={**unit.flags, **(overrides or {})},
            defaults=self._defaults,
        ).config

    def create_directories(self) -> None:
        account = self._account
        for directory, mode, owner in (
            (self.config_file.parent, 0o750, os.geteuid()),
            (self.data_dir, 0o700, account.pw_uid),
        ):
            directory.mkdir(mode, parents=True, exist_ok=True)
            if not any(directory.iterdir()):
                os.chown(directory, owner, account.pw_gid)

    def share_environment_file(self) -> None:
        """Let the node read the file, to reload its secrets. A copy put back by root is root's alone."""
        if self.environment_file.exists():
            self._let_service_read(self.environment_file)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Exclude other runs of the command, which could generate different secrets."""
        descriptor = os.open(self.config_file.parent, os.O_RDONLY)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise AspenError("another `aspen setup` is running: wait until it has finished") from None
            yield
        finally:
            os.close(descriptor)

    def write(self, file: Path, text: str) -> None:
        """Atomically replace a file with one that the service can read, but not change."""
        file = file.resolve()
        temporary = file.with_name(f"{file.name}.new")
        temporary.unlink(missing_ok=True)
        create_file(temporary, text.encode())
        self._let_service_read(temporary)
        temporary.replace(file)
        sync_directory(file.parent)

    def _let_service_read(self, file: Path) -> None:
        os.chown(file, os.geteuid(), self._account.pw_gid)
        file.chmod(0o640)

    def provide_certificate(self, names: Sequence[str], now_s: float) -> bool:
        """Create the certificate, or renew it if it is due or has other names. Return True if it is new.

        The node could do this by itself, but the clients that trust its certificate would then fail without
        a warning: at each renewal, and after a restore.
        """
        before = read_text(self.certificate_file)
        SelfSigned(self.certificate_file.parent, names, _TLS_SETUP_CERTIFICATE_DAYS).load(now_s)
        self._let_service_read(self.key_file)
        self._let_service_read(self.certificate_file)
        return read_text(self.certificate_file) != before

    def add_variables(self, variables: Mapping[str, str]) -> None:
        self.write(self.environment_file, with_variables(read_text(self.environment_file), variables))

    def as_service_user(self) -> AbstractContextManager[None]:
        """Switch to the service's account, which must own everything in the data directory."""
        return as_unit_user(self._unit())

    def is_node_running(self) -> bool:
        return lock_holder(self.data_dir / "lock") is not None

    def stop_node(self) -> None:
        if self.has_service:
            systemctl("stop", SERVICE)
        if self.is_node_running():
            raise AspenError(f"a node is running in {self.data_dir}: stop it, and run this command again")

    def run_command(self) -> str:
        """Return the command with which root runs the node. The node replaces it, and so gets its signals."""
        words = [sys.argv[0], "node", "run", f"--config={self.config_file}", f"--data-dir={self.data_dir}"]
        account = self._account
        if account.pw_uid != os.geteuid():
            user = [f"--reuid={account.pw_name}", f"--regid={account.pw_gid}", "--init-groups"]
            port_53 = ["--inh-caps=+net_bind_service", "--ambient-caps=+net_bind_service"]
            words = ["setpriv", *user, *port_53, *words]
        script = f"set -a; . {shlex.quote(str(self.environment_file))}; exec {shlex.join(words)}"
        return shlex.join(["sh", "-c", script])


def read_text(file: Path) -> str:
    """Return a file's text, which is empty if the file doesn't exist."""
    try:
        return read_saved_text(file, limits.CONFIG_FILE_BYTES)
    except FileNotFoundError:
        return ""


def systemctl(*arguments: str) -> None:
    command = ["systemctl", "--quiet", *arguments]
    try:
        result = subprocess.run(  # noqa: S603  constant commands, no shell
            command, capture_output=True, text=True, timeout=limits.SETUP_WAIT_MS / 1_000, check=False
        )
    except subprocess.TimeoutExpired:
        outcome = "hasn't finished"
    else:
        if result.returncode == 0:
            return
        reason = result.stderr.partition("\n")[0].rstrip(".")
        outcome = f"failed ({reason})" if reason else "failed"
    raise AspenError(f"`systemctl {' '.join(arguments)}` {outcome}: {SEE_LOG}, and run this command again")
