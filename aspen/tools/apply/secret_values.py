"""Reads the secrets that a directory refers to, and compares them with the cluster's."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from aspen.base import limits
from aspen.base.files import describe_os_error, read_text
from aspen.client import NodeClient
from aspen.errors import InputError
from aspen.operations.token_types import HolderKind
from aspen.tools.apply.core.description import Description, Kind
from aspen.tools.apply.core.review import Problem
from aspen.tools.apply.directory import Directory, SecretPlace
from aspen.tools.apply.kinds import KINDS, KindWithSecret


class Secrets:
    """A secret may be missing as long as no step needs it, because nobody can read it from the cluster."""

    def __init__(self, directory: Directory, environment: Mapping[str, str]) -> None:
        self._directory = directory
        self._environment = environment
        self.missing: list[str] = []
        """The variables and files without a secret, whose objects keep the cluster's."""
        self.values: dict[tuple[Kind, str], str] = {}
        self.changed: set[tuple[Kind, str]] = set()
        self.revivals: list[str] = []
        """Describes each step that would make a revoked secret valid again, and so needs confirmation."""
        self.fingerprints: dict[tuple[Kind, str], str] = {}
        """Only a fingerprint reveals that somebody has replaced a secret since the plan."""

    async def compare(self, client: NodeClient, current: Description) -> None:
        for kind, objects in current.objects.items():
            handler = KINDS[kind]
            if not isinstance(handler, KindWithSecret):
                continue
            for name in objects:
                self.fingerprints[kind, name] = await client.fingerprint(kind, name)
            for name in self._directory.description.of(kind):
                try:
                    await self._compare_one(client, kind, handler, name, objects.get(name))
                except InputError as error:
                    key = (
                        "secret_env"
                        if self._directory.secret_places[kind, name].secret_env
                        else "secret_file"
                    )
                    self._directory.report(Problem(kind, name, (key,), str(error)))

    async def _compare_one(
        self, client: NodeClient, kind: Kind, handler: KindWithSecret[Any], name: str, old: object
    ) -> None:
        place = self._directory.secret_places[kind, name]
        source = f"the variable {place.secret_env}" if place.secret_env else place.secret_file
        text = self._read(place)
        if not text:
            is_changed = old != self._directory.description.of(kind)[name]
            if old is None and await client.is_revoked(cast("HolderKind", kind), name, None):
                raise InputError(f"it was revoked: remove it from the file, or put a new secret in {source}")
            if old is None or (is_changed and handler.needs_secret_to_change):
                raise InputError(f"the secret is needed, but {source} is missing or empty")
            self.missing.append(place.secret_env or place.secret_file)
            return
        secret = handler.parse_secret(name, text)
        if kind == "token" and secret in self.values.values():
            raise InputError("another token or key has the same secret")
        self.values[kind, name] = secret
        if old is None or not await handler.has_secret(client, name, old, secret):
            handler.check_new_secret(name, secret)
            self.changed.add((kind, name))
            if await client.is_revoked(cast("HolderKind", kind), name, secret):
                self.revivals.append(f"brings back a revoked secret for {kind} {name}")
                self._directory.warnings.append(
                    f"the secret in {source} was revoked: replace it, or remove {kind} {name} from the file"
                )

    def _read(self, place: SecretPlace) -> str:
        if place.secret_env:
            return self._environment.get(place.secret_env, "").strip()
        try:
            return read_text(self._directory.path / place.secret_file, limits.TSIG_FILE_BYTES).strip()
        except FileNotFoundError:
            return ""
        except OSError as error:
            raise InputError(f"can't read {place.secret_file}: {describe_os_error(error)}") from None
        except ValueError:
            raise InputError(f"{place.secret_file!r} is not the name of a file") from None
