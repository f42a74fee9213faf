"""Writes the description of a cluster to a directory."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import msgspec
import tomli_w
from msgspec.structs import replace

from aspen.client import NodeClient
from aspen.dns.text import lenient
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.export_marker import export_marker
from aspen.dns.zones.source import RRsets
from aspen.errors import ClientError, InputError
from aspen.http.permissions import zone_resource
from aspen.http.server.routing import Caller
from aspen.tools.apply.cluster import Cluster
from aspen.tools.apply.core import records
from aspen.tools.apply.core.description import (
    Description,
    Kind,
    Progress,
    Zone,
    layer_name,
    non_defaults,
    without_ignored,
)
from aspen.tools.apply.core.plan import Goal, plan
from aspen.tools.apply.core.zone_text import name_order, zone_file_lines
from aspen.tools.apply.directory import (
    FILE_NAME,
    ZONES,
    Directory,
    SecretPlace,
    ZoneOptions,
    path_within,
    real_path,
)
from aspen.tools.apply.kinds import KINDS, KindWithSecret

_HEADER: Final = "# `aspen apply` makes a cluster match this file.\n"
_COMMENT: Final = re.compile(r"(?:^|\s)#")
_STEM_CHARS: Final = 200
_DIGEST_CHARS: Final = 12


class ExportReport(msgspec.Struct):
    """The outcome of an export."""

    zones: int
    written: list[str]
    """The files that were created or replaced, relative to the directory."""
    warnings: list[str]


async def export(
    client: NodeClient, directory: Path, *, force: bool = False, progress: Progress | None = None
) -> ExportReport:
    """Write what the caller may read of a cluster to a directory, as `aspen export` does.

    Raises `ClientError`, with the code `needs_force` if a file would be overwritten, or `ConfigError` if the
    directory's TOML file has mistakes.
    """
    progress = progress or (lambda *_: None)
    previous = Directory(directory, may_be_missing=True)
    previous.raise_mistakes()
    previous.read_zone_files(progress)  # A file with mistakes counts as different.
    cluster = await Cluster.connect(client)
    current = await cluster.describe(previous.description, progress, everything=True)
    files = _Files(current, previous, cluster.caller)
    _write(directory, files.texts, files.side_effects, force=force)
    return ExportReport(len(files.zones), list(files.texts), [*files.side_effects, *files.warnings()])


def _write(directory: Path, texts: dict[str, str], side_effects: list[str], *, force: bool) -> None:
    contents = {path_within(directory, file): text.encode() for file, text in texts.items()}
    replaced = [str(path) for path, data in contents.items() if path.exists() and path.read_bytes() != data]
    if replaced and not force:
        others = f" and {len(replaced) - 1} more" if len(replaced) > 1 else ""
        reason = f"nothing was written, because the export would overwrite {replaced[0]}{others}"
        if side_effects:
            reason += f" ({side_effects[0]})"
        raise ClientError(0, "needs_force", f"{reason}: commit your changes, and add --force")
    for path, data in contents.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        # A zone file that is cut short would still be valid, and delete the remaining records.
        partial = path.with_name(f".{path.name}.partial")
        partial.unlink(missing_ok=True)  # It may be a link to another file.
        with partial.open("xb") as stream:
            partial.chmod(path.stat().st_mode if path.exists() else 0o600)  # A zone may be private.
            stream.write(data)
        partial.replace(path)


class _Files:
    """The files to write. One that already means the same is left alone, with its comments and layout."""

    def __init__(self, current: Description, previous: Directory, caller: Caller) -> None:
        self._caller = caller
        self._current = current
        self._previous = previous
        self._named = {Path(file) for each in previous.options.values() for file in each.files.values()}
        self._variables = {place.secret_env for place in previous.secret_places.values()}
        self.zones = {name: zone for name, zone in current.zones.items() if not zone.member_of}
        self.texts: dict[str, str] = {}
        self.side_effects: list[str] = []
        """What the new files change in a directory that somebody has written by hand."""
        self._files = {name: self._zone_files(name, zone) for name, zone in self.zones.items()}
        if not self._is_toml_current():
            self.texts[FILE_NAME] = f"{_HEADER}\n{tomli_w.dumps(self._document())}"
            self.side_effects += self._toml_side_effects()

    def _toml_side_effects(self) -> Iterator[str]:
        previous = self._previous
        if _COMMENT.search(previous.text.replace(_HEADER.strip(), "")):
            yield f"{FILE_NAME} loses its comments"
        if previous.exists and (added := [name for name in self.zones if name not in previous.options]):
            others = f" and {len(added) - 1} more" if len(added) > 1 else ""
            yield f"{FILE_NAME} gains the zone {added[0]}{others}"

    def _is_toml_current(self) -> bool:
        previous = self._previous
        if not previous.exists or self._files != {
            name: each.files for name, each in previous.options.items()
        }:
            return False
        steps = plan(Goal(self._current, previous.description, prune=True), new_secrets=(), own_grants=())
        return all(step.kind == "records" for step in steps)

    def _zone_files(self, name: str, zone: Zone) -> dict[str, str]:
        options = self._previous.options.get(name, ZoneOptions())
        files = {}
        for view, layer in sorted(zone.layers.items()) if zone.config.has_source else ():
            file = options.files.get(view, "")
            old = self._previous.zone_files.get(layer_name(name, view))
            stored = layer.rrsets if view else self._with_ds(name, layer.rrsets)
            rrsets = without_ignored(stored, options.ignore, old.lines if old else ())
            if not file and (layer.is_automatic or (view and layer.rrsets and not rrsets)):
                continue
            marker = export_marker(zone.config, view)
            if not self._is_file_current(name, view, marker):
                # Other zones still need a shared file. One without uses holds a secret.
                if not file or self._uses(file) != 1:
                    file = self._new_file(layer_name(name, view))
                # Without $TTL, an appended line would get the TTL of the line above it.
                lines = zone_file_lines(name_from_text(name), rrsets, marker)
                self.texts[file] = "".join([f"$TTL {zone.config.default_ttl_s}\n", *lines])
                if old and old.handwritten:
                    lost = " and ".join(old.handwritten)
                    self.side_effects.append(f"{layer_name(name, view)} loses the {lost} of {old.path}")
            files[view] = file
        for view, file in options.variants.items() if zone.config.has_source else ():
            if not self._caller.may_read(zone_resource(name_from_text(name), view)):
                files[view] = file  # Otherwise, the next run with --prune would delete the variant.
        return files

    def _with_ds(self, name: str, rrsets: RRsets) -> RRsets:
        merged = dict(rrsets)
        for key, ds in records.operators_ds(self._current, name).items():
            written = rrsets.get(key, replace(ds, data=()))  # It may have comments.
            merged[key] = replace(written, data=written.data + ds.data)
        return merged

    def _uses(self, file: str) -> int:
        return self._previous.uses[real_path(path_within(self._previous.path, file))]

    def _is_file_current(self, name: str, view: str, marker: str) -> bool:
        file = self._previous.zone_files.get(layer_name(name, view))
        if file is None or any(text.strip() != marker.strip() for _, text in file.markers):
            return False
        wanted = self._previous.description.zones[name]
        if view not in wanted.layers:
            return False  # The file has mistakes.
        zone = self.zones[name]
        if (
            wanted.config.default_ttl_s != zone.config.default_ttl_s
            or wanted.config.views != zone.config.views
        ):
            return False  # The file may rely on the default TTL, or need a marker now.
        if not view and records.unlisted_ds(self._current, name, wanted):
            return False
        old, new = records.current_and_wanted(name, view, zone.layers[view], wanted)
        return not (records.differ(old, new) or records.unmarked_aliases(old, new))

    def _new_file(self, name: str) -> str:
        """Percent-encoding keeps names distinct. It never leaves an `@`, which stands for the root."""
        stem = quote(name.removesuffix("."), safe="")
        if name.startswith("."):
            stem = f"@{stem}"
        while len(stem) > _STEM_CHARS or self._uses(f"{ZONES}/{stem}.zone"):
            stem = f"{stem[: _STEM_CHARS // 2]}@{hashlib.sha256(stem.encode()).hexdigest()[:_DIGEST_CHARS]}"
        return f"{ZONES}/{stem}.zone"

    def _document(self) -> dict[str, dict[str, Any]]:
        document: dict[str, dict[str, Any]] = {}
        for kind, handler in KINDS.items():
            objects = self._current.objects.get(kind, self._previous.description.of(kind))
            for name, value in sorted(objects.items()):
                table = non_defaults(value)
                if isinstance(handler, KindWithSecret):
                    table |= non_defaults(self._secret_place(kind, name, handler.variable_prefix))
                key = _domain_key(name) if kind == "forward" else _without_dot(name)
                document.setdefault(handler.section, {})[name if kind == "grant" else key] = table
        for name in sorted(self.zones, key=name_order):
            document.setdefault(ZONES, {})[_domain_key(name)] = self._zone_table(name)
        return document

    def _zone_table(self, name: str) -> dict[str, Any]:
        zone = self.zones[name]
        config = zone.config
        variants = dict(self._files[name])
        ignore = self._previous.options.get(name, ZoneOptions()).ignore if config.has_source else ()
        table = non_defaults(ZoneOptions(variants.pop("", ""), variants, ignore)) | non_defaults(config)
        if config.catalog and config.primaries:
            table["query_acl"] = config.query_acl
        if zone.signing is not None:
            policy = non_defaults(zone.signing)
            table["dnssec"] = {key: value for key, value in policy.items() if value or value is False}
        return table

    def _secret_place(self, kind: Kind, name: str, prefix: str) -> SecretPlace:
        if place := self._previous.secret_places.get((kind, name)):
            return place
        variable = prefix + re.sub(r"[^A-Z0-9]", "_", _without_dot(name).upper())
        while variable in self._variables:
            variable += "_"
        self._variables.add(variable)
        return SecretPlace(secret_env=variable)

    def warnings(self) -> Iterator[str]:
        unreadable = [handler.section for kind, handler in KINDS.items() if kind not in self._current.objects]
        if not self._current.has_all_zones:
            unreadable.append("other zones and variants")
        if unreadable:
            yield f"the export leaves out what this token may not read: {', '.join(unreadable)}"
        used = {Path(file) for files in self._files.values() for file in files.values()}
        for file in sorted(self._named - used):
            yield f"{FILE_NAME} no longer names {self._previous.path / file}"
        for name, zone in self._current.zones.items():
            if zone.config.presigned:
                yield f"another server signs {name}, so only its settings were exported"
            if zone.member_of and zone.config.views:
                yield f"the views of {name} weren't exported, because the catalog {zone.member_of} manages it"


def _domain_key(name: str) -> str:
    """A name keeps its final dot if it would be misread without one, for example as a network."""
    key = _without_dot(name)
    try:
        return key if lenient.zone_name(key, lambda _: None) == key else name
    except InputError:
        return name


def _without_dot(name: str) -> str:
    return name if name == "." or name.endswith("..") else name.removesuffix(".")
