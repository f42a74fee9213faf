"""Reads a directory into a description, and collects its mistakes with their files and lines."""

from __future__ import annotations

import difflib
import os
import re
import tomllib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from aspen.base import limits
from aspen.base.decoding import NotText, decode_text
from aspen.base.files import describe_os_error, read_bounded
from aspen.dns.client import parse_server
from aspen.dns.dnssec.records import NSEC3PARAM
from aspen.dns.dnssec.rollover import KeyPolicy, changed_policy
from aspen.dns.formats.detection import recognize
from aspen.dns.includes import IncludeExpander
from aspen.dns.text import lenient
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import ROOT, name_from_text, name_to_text, relative_to
from aspen.dns.zones.record_input import apex_from_text, validate_zone_settings
from aspen.dns.zones.update_rules import normalize_rule
from aspen.dns.zones.variant_name import ZoneName, check_view_name, split_view
from aspen.errors import AspenError, ConfigError, InputError
from aspen.operations.zone_data import PolicyChange, RRsetKey, ZoneSettings
from aspen.state.zones.commands import ZoneConfigure, ZoneSetPrimaries
from aspen.state.zones.validation import validate_zone_command
from aspen.tools.apply.core.description import (
    Description,
    Kind,
    Layer,
    Progress,
    Zone,
    ZoneConfig,
    fields_of,
    layer_name,
)
from aspen.tools.apply.core.review import Problem
from aspen.tools.apply.core.toml_text import KeyPath, format_key, key_lines
from aspen.tools.apply.core.zone_text import FileWarning, ParsedZoneFile
from aspen.tools.apply.kinds import KINDS, KindWithSecret
from aspen.zones.secondary.admin import check_primaries
from aspen.zones.signing.denial import parse_nsec3param

# The maximum size of the TOML file.
_APPLY_FILE_BYTES: Final = 16 << 20

FILE_NAME: Final = "dns.toml"
ZONES: Final = "zones"
_INVISIBLE: Final = re.compile(r"[^\S \t]|[\u200b\ufeff]")
_VARIABLE: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_HEX_SECRET: Final = re.compile(r"[0-9A-Fa-f]{32,}")
_CATALOG_QUERY_ACL: Final = ("127.0.0.0/8", "::1/128")
_HANDWRITTEN: Final = {
    "$INCLUDE lines": re.compile(rb"^\$INCLUDE", re.IGNORECASE | re.MULTILINE),
    "$GENERATE lines": re.compile(rb"^\$GENERATE", re.IGNORECASE | re.MULTILINE),
    "comment lines": re.compile(rb"^;(?!aspen)", re.MULTILINE),
}


class SecretPlace(msgspec.Struct, frozen=True):
    secret_env: str = ""
    secret_file: str = ""


class ZoneOptions(msgspec.Struct, frozen=True):
    """The keys of a zone's table that aren't in `ZoneConfig`."""

    file: str = ""
    variants: dict[str, str] = {}
    ignore: tuple[str, ...] = ()
    dnssec: bool | dict[str, Any] | None = None

    @property
    def files(self) -> dict[str, str]:
        return {"": self.file, **self.variants} if self.file else {}


class ZoneFile(NamedTuple):
    path: Path
    includes: IncludeExpander
    lines: Mapping[RRsetKey, int]
    warnings: list[FileWarning]
    markers: list[tuple[int, str]]
    handwritten: list[str]
    """The kinds of line that the file has, and that an export can't write."""

    def place(self, line: int) -> str:
        return "{}, line {}".format(*self.includes.locate(line)) if line else str(self.path)


class _Invalid(Exception):
    """Ends the reading of a table whose mistakes have been noted."""


class Directory:
    """Creating one reads the TOML file. It raises `ConfigError` only if that can't be parsed at all."""

    def __init__(self, path: Path, *, may_be_missing: bool = False) -> None:
        self.path = path
        self.description = Description(objects={kind: {} for kind in KINDS})
        self.options: dict[str, ZoneOptions] = {}
        self.secret_places: dict[tuple[Kind, str], SecretPlace] = {}
        self.zone_files: dict[str, ZoneFile] = {}
        self.uses: Counter[Path] = Counter()
        """By real path, how often each file is named as a zone file or included in one."""
        self.mistakes: list[str] = []
        self.warnings: list[str] = []
        self._tables: dict[tuple[Kind, str], KeyPath] = {}
        self.exists = not may_be_missing or (path / FILE_NAME).exists()
        self.text, document = _read_toml(path) if self.exists else ("", {})
        readers: dict[str, Callable[[KeyPath, Any], None]] = {ZONES: self._read_zone}
        readers |= {each.section: partial(self._read_object, kind) for kind, each in KINDS.items()}
        for section, tables in document.items():
            with self._at((section,)):
                if section not in readers:
                    raise InputError(_unknown(section, readers))
                for name, table in _require_table(tables).items():
                    with self._at((section, name)):
                        readers[section]((section, name), _require_table(table))

    def has_key(self, zone: str, key: str) -> bool:
        return (*self._tables["zone", zone], key) in self._lines

    # --- mistakes -----------------------------------------------------------------------------

    def report(self, problem: Problem) -> None:
        kind, name, key, reason = problem
        if kind == "records" and name in self.zone_files:
            file = self.zone_files[name]
            self.mistakes.append(f"{file.place(file.lines.get((key[0], key[1]), 0))}: {reason}")
        elif (kind, name) in self._tables:
            self._note(self._tables[kind, name] + key, reason)
        else:
            subject = f"{kind} {name}: " if name else ""
            self.mistakes.append(f"{self.path / FILE_NAME}: {subject}{reason}")

    def raise_mistakes(self) -> None:
        if self.mistakes:
            distinct = list(dict.fromkeys(self.mistakes))  # Zones may share a file.
            shown = distinct[: limits.ZONE_FILE_ERRORS]
            omitted = len(distinct) - len(shown)
            raise ConfigError(*shown, *([f"and {omitted} more"] if omitted else []))

    @cached_property
    def _lines(self) -> dict[KeyPath, int]:
        return key_lines(self.text)

    def _place(self, path: KeyPath) -> str:
        line = next(self._lines[path[:end]] for end in range(len(path), 0, -1) if path[:end] in self._lines)
        return f"{self.path / FILE_NAME}, line {line}: {format_key(*path)}"

    def _note(self, path: KeyPath, reason: str) -> None:
        self.mistakes.append(f"{self._place(path)}: {reason}")

    @contextmanager
    def _at(self, path: KeyPath) -> Iterator[None]:
        try:
            yield
        except AspenError as error:
            self._note(path, error.message.summary)
        except OSError as error:
            self._note(path, f"can't read {error.filename}: {describe_os_error(error)}")
        except _Invalid:
            pass

    # --- tables -------------------------------------------------------------------------------

    def _convert(self, path: KeyPath, table: Mapping[str, Any], *types: type[msgspec.Struct]) -> list[Any]:
        """Divide a table's keys among structs."""
        fields = {field.name: field for each in types for field in fields_of(each)}
        values = {}
        for key, value in table.items():
            if key not in fields:
                hint = f"if it is part of the name, write [{format_key(*path[:-1], f'{path[-1]}.{key}')}]"
                self._note((*path, key), _unknown(key, fields, hint if isinstance(value, dict) else ""))
                continue
            try:
                values[key] = msgspec.convert(value, fields[key].type)
            except msgspec.ValidationError as error:
                reason = str(error).replace(" | null", "").replace("object", "table")
                self._note((*path, key), reason[0].lower() + reason[1:])
        if len(values) < len(table):
            raise _Invalid
        if missing := [name for name, field in fields.items() if field.required and name not in values]:
            raise InputError(f"{missing[0]} is missing")
        return [
            each(**{key: values[key] for key in values if key in each.__struct_fields__}) for each in types
        ]

    def _validate[T: msgspec.Struct, R](
        self, path: KeyPath, value: T, normalize: Callable[[T], R], valid: T
    ) -> R:
        """The validators don't name the field at fault. It is the one whose `valid` value ends the error."""
        try:
            return normalize(value)
        except AspenError as error:
            reason = error.message.summary
        for field in fields_of(type(value)):
            if (*path, field.name) not in self._lines:
                continue
            try:
                normalize(replace(value, **{field.name: getattr(valid, field.name)}))
            except AspenError as error:
                if error.message.summary == reason:
                    continue
            path = (*path, field.name)
            break
        self._note(path, reason)
        raise _Invalid

    def _claim(self, kind: Kind, name: str, path: KeyPath) -> None:
        if (first := self._tables.setdefault((kind, name), path)) != path:
            raise InputError(f"{name} is already defined on line {self._lines[first]}")

    def _read_forward_name(self, path: KeyPath) -> str:
        suffix, view = split_view(path[-1])
        try:
            suffix = _read_domain(suffix)
        except InputError as error:
            if not view:
                raise
            # Before a view, an export has no place for the final dot that marks an unusual name as literal.
            self.warnings.append(f"{self._place(path)}: the name is taken literally, although {error}")
        return layer_name(suffix, view) if view else suffix

    def _read_object(self, kind: Kind, path: KeyPath, table: Mapping[str, Any]) -> None:
        handler = KINDS[kind]
        others = [SecretPlace] if isinstance(handler, KindWithSecret) else []
        value, *places = self._convert(path, table, type(handler.example), *others)
        name = self._read_forward_name(path) if kind == "forward" else path[-1]
        name, value = self._validate(path, value, partial(handler.normalize, name), handler.example)
        self._claim(kind, name, path)
        for place in places:
            if bool(place.secret_env) == bool(place.secret_file):
                raise InputError("give either secret_env or secret_file")
            with self._at((*path, "secret_env")):
                _check_variable(place.secret_env)
            self.secret_places[kind, name] = place
        self.description.objects[kind][name] = value

    def _read_zone(self, path: KeyPath, table: Mapping[str, Any]) -> None:
        apex = apex_from_text(_read_domain(path[-1]))
        name = name_to_text(apex)
        config, options = self._convert(path, table, ZoneConfig, ZoneOptions)
        self._claim("zone", name, path)
        config = self._validate(path, config, _normalize_config, ZoneConfig())
        options = self._validate(path, options, partial(_normalize_options, apex, config), ZoneOptions())
        has_audience = "query_acl" in table and bool(config.query_acl or config.views)
        if config.catalog and config.primaries and not has_audience:
            config = replace(config, query_acl=_CATALOG_QUERY_ACL)
        signing = None
        if options.dnssec is not None and options.dnssec is not False:
            policy = {} if options.dnssec is True else options.dnssec
            (change,) = self._convert((*path, "dnssec"), policy, PolicyChange)
            signing = self._validate((*path, "dnssec"), change, _normalize_policy, PolicyChange())
        self.options[name] = options
        self.description.zones[name] = Zone(config, signing=signing, ignore=options.ignore)

    # --- other files --------------------------------------------------------------------------

    def read_zone_files(self, progress: Progress) -> None:
        for done, (name, options) in enumerate(self.options.items(), 1):
            for view, file in options.files.items():
                with self._at((*self._tables["zone", name], *(("variants", view) if view else ("file",)))):
                    self._read_zone_file(name, view, path_within(self.path, file))
            progress("reading zone files", done, len(self.options))

    @cached_property
    def _secret_files(self) -> set[Path]:
        files = (place.secret_file for place in self.secret_places.values())
        return {real_path(self.path / file) for file in files if file and "\0" not in file}

    def _admit(self, path: Path) -> None:
        real = real_path(path_within(self.path, str(path.absolute())))
        if real in self._secret_files:
            raise InputError(f"{path} holds a secret, so it can't be a zone file")
        self.uses[real] += 1

    def _read_zone_file(self, name: str, view: str, path: Path) -> None:
        zone = self.description.zones[name]
        self._admit(path)
        includes = IncludeExpander(path, admit=self._admit)
        data = bytearray()
        with path.open("rb") as stream:
            for chunk in includes.read_chunks(stream):
                data += chunk
                if len(data) > limits.ZONE_IMPORT_BYTES:
                    raise InputError(f"{path} is longer than {limits.ZONE_IMPORT_BYTES} bytes")
        parsed = ParsedZoneFile(ZoneName(name_from_text(name), view), bytes(data), zone.config.default_ttl_s)
        handwritten = [kind for kind, pattern in _HANDWRITTEN.items() if pattern.search(data)]
        file = ZoneFile(path, includes, parsed.lines, parsed.warnings, parsed.markers, handwritten)
        self.zone_files[layer_name(name, view)] = file
        mistakes = parsed.mistakes
        if mistakes and (other_format := recognize(bytes(data))):
            reason = f"this looks like {other_format.name}, but only a zone file can be applied"
            # If some lines are valid records, it may be a zone file after all.
            mistakes = [(0, reason), *(mistakes if parsed.lines else ())]
        for line, reason in sorted(mistakes):
            reason = includes.include_errors.get(line, reason)
            self.mistakes.append(f"{file.place(line)}: {reason}")
        self.warnings += [f"{file.place(each.line)}: {each.reason}" for each in parsed.warnings]
        if not mistakes:
            zone.layers[view] = Layer(parsed.rrsets)


def _read_domain(text: str) -> str:
    """Read a name as the command line does, where a network stands for its reverse zone."""
    return lenient.zone_name(text, _ignore_note)


def _ignore_note(_text: str) -> None:
    """The plan shows the converted name."""


def real_path(path: Path) -> Path:
    """Unlike `Path.resolve`, this leaves a loop of links for `open` to report."""
    return Path(os.path.realpath(path))


def path_within(directory: Path, file: str) -> Path:
    """Raises `InputError`. The plan for somebody's pull request must not quote other files of the machine.

    That includes hidden ones, because the directory may be a checkout with credentials in `.git` or `.env`.
    """
    root = real_path(directory)
    path = directory / file
    if "\0" in file or not real_path(path).is_relative_to(root):
        raise InputError(f"{file!r} is outside {directory}")
    # Kubernetes mounts a ConfigMap as links into a directory whose name starts with two dots.
    if any(
        part.startswith(".") and not part.startswith("..") for part in real_path(path).relative_to(root).parts
    ):
        raise InputError(f"{file!r} is hidden, and may hold secrets: use a path without a leading dot")
    return path


def _check_variable(name: str) -> None:
    """Later messages quote the name, so it must not be the secret itself."""
    if name and (not _VARIABLE.fullmatch(name) or _HEX_SECRET.fullmatch(name)):
        raise InputError("expected the name of an environment variable, such as TOKEN_CI, and not its value")


def _read_toml(directory: Path) -> tuple[str, dict[str, Any]]:
    try:
        file = path_within(directory, FILE_NAME)
    except InputError:
        raise ConfigError(
            f"{directory / FILE_NAME} links to a file that is hidden or outside {directory}"
        ) from None
    try:
        text = decode_text(read_bounded(file, _APPLY_FILE_BYTES))
        return text, tomllib.loads(text)
    except FileNotFoundError:
        raise ConfigError(f"there is no {file}: `aspen export {file.parent}` writes one") from None
    except NotADirectoryError:
        raise ConfigError(f"{directory} is a file: give the directory that contains {FILE_NAME}") from None
    except OSError as error:
        raise ConfigError(f"can't read {file}: {describe_os_error(error)}") from None
    except NotText as error:
        raise ConfigError(f"{file}, {error}") from None
    except (ValueError, RecursionError) as error:
        match = re.fullmatch(r"(.*) \(at line (\d+), column \d+\)", str(error), re.DOTALL)
        reason, number = match.groups() if match else (error, text.rstrip().count("\n") + 1)
        if invisible := _INVISIBLE.search(text.split("\n")[int(number) - 1]):
            reason = f"{reason}; the line contains the invisible character {invisible[0]!a}"
        raise ConfigError(f"{file}, line {number}: invalid TOML: {reason}") from None


def _require_table(value: object) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise InputError('expected a table with a name, such as [zones."example.com"]')
    return value


def _unknown(key: str, known: Collection[str], hint: str = "") -> str:
    if similar := difflib.get_close_matches(key.lower(), known, n=1):
        return f"unknown key: did you mean {similar[0]}?"
    return f"unknown key: {hint or 'use ' + ', '.join(known)}"


def _normalize_config(config: ZoneConfig) -> ZoneConfig:
    settings = validate_zone_settings(ZoneSettings(**config.settings))
    validate_zone_command(ZoneConfigure(ROOT, settings))
    if config.primaries:
        check_primaries(config.primaries)
        validate_zone_command(ZoneSetPrimaries(ROOT, config.primaries))
    if config.member_query_acl:
        validate_zone_command(
            ZoneConfigure(ROOT, validate_zone_settings(ZoneSettings(query_acl=config.member_query_acl)))
        )
        if not (config.catalog and config.primaries):
            raise InputError("only a catalog with primaries has members")
    if config.presigned and (config.primaries or config.catalog):
        raise InputError("presigned applies only to an ordinary primary zone")
    return replace(config, **asdict(settings))


def _normalize_options(apex: bytes, config: ZoneConfig, options: ZoneOptions) -> ZoneOptions:
    if not config.has_source and (options.file or options.variants or options.ignore):
        raise InputError("the records of a secondary, catalog or presigned zone aren't kept in files")
    if (config.primaries or config.presigned) and options.dnssec not in (None, False):
        raise InputError("Aspen can't sign a secondary or presigned zone")
    variants = {check_view_name(view): file for view, file in options.variants.items()}
    if len(variants) < len(options.variants):
        raise InputError("a view is listed twice")
    parts = (rule.strip().partition(" ") for rule in options.ignore)
    rules = tuple(
        normalize_rule(lenient.ascii_name(name, _ignore_note) + space + types) for name, space, types in parts
    )
    for name in (rule.partition(" ")[0] for rule in rules):
        if not name.endswith("*") and relative_to(name_from_text(name), apex) is None:
            raise InputError(f"{name} is not in the zone: write the full name, {name}.{name_to_text(apex)}")
    if config.has_source and not options.file:
        raise InputError("give the zone a file, or primaries")
    return replace(options, variants=variants, ignore=rules)


def _normalize_policy(policy: PolicyChange) -> PolicyChange:
    """Only the choices whose change would replace keys or signatures stay open if they are omitted."""
    for server in policy.parents or ():
        parse_server(server)
    if policy.nsec3param is not None:
        if policy.denial == "nsec":
            raise InputError("NSEC has no parameters: omit nsec3param, or choose NSEC3")
        nsec3param = format_rdata(NSEC3PARAM, parse_nsec3param(policy.nsec3param))
        policy = replace(policy, denial="nsec3", nsec3param=nsec3param)
    return replace(policy, **asdict(changed_policy(policy, KeyPolicy())))
