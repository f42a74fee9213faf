"""Every released name that programs, scripts and alerts rely on still exists with the same meaning.

Each release has a text file in this directory, which lists what it added. A line has a name followed by its
parts, such as options, parameters, fields, labels, types and defaults. Required parts start with `*`. This
command writes the file of the newest release in `RELEASES`, and must run on that release's code:

    python -m tests.released.test_names
"""

import ast
import asyncio
import inspect
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import EnumType
from importlib import import_module
from itertools import chain, count
from pathlib import Path
from typing import Any

import msgspec

import aspen
from aspen.apply import directory
from aspen.cli.main import app
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, HttpsConfig, expected, setting_types
from aspen.config.sources import variable_of
from tests.support import REPOSITORY
from tests.support.releases import RELEASES

SOURCE = Path(aspen.__file__).parent
FOLDER = Path(__file__).parent
FILES = [FOLDER / f"{release.name}.txt" for release in RELEASES]
MISSING = FOLDER / "missing.txt"
INTERFACES = {
    "aspen.api": ".",
    "aspen.apply": ".",
    "aspen.client": ".",
    "aspen.errors": "(Client|ControlPlane|KeyValueStore|Zone)[A-Za-z]*Error",
}
IMPORT = re.compile(r"^ *from (aspen[\w.]*) import (\([^)]*\)|.*)", re.M)
PYTHON_BLOCK = re.compile(r"```python\n(.*?)```", re.S)
ATTRIBUTE = re.compile(r"\.(\w+)")
EVENT_NAME = re.compile(r"[a-z0-9_]+")
"""Programs match these events. An event that is a sentence is for people, and its wording may change."""
LOG_METHODS = {"debug", "info", "warning", "error", "exception", "critical"}

Found = Iterator[tuple[str, Iterable[str]]]
Names = dict[str, set[str]]


def test_every_released_name_exists_with_its_parts():
    now = present()
    lost = set()
    for name, parts in read(FILES).items():
        if name in now:
            gone = {part for part in parts if not {part, part.lstrip("*")} & now[name]}
            demanded = {part for part in now[name] - parts if part[0] == "*"}
            lost |= {f"{name} | {part}" for part in gone | demanded}
        else:
            lost.add(name)
    allowed = {line for line in MISSING.read_text("utf-8").splitlines() if line[0] != "#"}
    missing_names = "\n".join(sorted(lost - allowed))
    assert not missing_names, (
        f"Bring back what was released, or add it to missing.txt with the reason:\n{missing_names}"
    )
    assert not allowed - lost, "missing.txt lists names that exist"


def read(files: Iterable[Path]) -> Names:
    names: Names = defaultdict(set)
    for line in chain.from_iterable(file.read_text("utf-8").splitlines() for file in files):
        name, *parts = line.split(" | ")
        names[name].update(parts)
    return names


def present() -> Names:
    names: Names = defaultdict(set)
    command = app if hasattr(app, "params") else import_module("typer").main.get_command(app)
    found = of_command("aspen", command), in_source(), metrics(), settings(), interfaces(), routes()
    for name, parts in chain(*found, imports(), directory_keys()):
        names[name].update(parts)
    return names


def of_command(path: str, command: Any) -> Found:
    parts = []
    place = count(1)
    for option in command.params:
        needed = "*" * option.required
        if option.param_type_name == "argument":
            parts.append(f"{needed}{next(place)}{'…' * (option.nargs < 0)}")
        else:
            stands_alone = option.is_flag or isinstance(getattr(option, "flag_value", None), str)
            value = "" if stands_alone else f"={simple(option.default)}"
            parts += [f"{needed}{name}{value}" for name in (*option.opts, *option.secondary_opts)]
            variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
            parts += [f"${variable}" for variable in variables]
    yield path, parts
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from of_command(f"{path} {name}", command.get_command(None, name))
    for alias, (name, *arguments) in getattr(command, "aliases", {}).items():
        if not arguments:
            yield from of_command(f"{path} {alias}", command.get_command(None, name))


def in_source() -> Found:
    """Find log events and tables in the source. A table is listed under each prefix of its columns."""
    for file in SOURCE.rglob("*.py"):
        nodes = [*ast.walk(ast.parse(file.read_text("utf-8")))]
        for node in nodes:
            match node:
                case ast.Call(ast.Name("print_table") | ast.Attribute(_, "show_table"), [_, columns, *_]):
                    for titles in map(ast.unparse, tuples(columns, nodes)):
                        titles = re.sub(r"\bterm\(('[^']*')\)", r"\1", titles)  # A pipe gets the word itself.
                        ends = [found.start() for found in re.finditer(r"(?<=['\"])(, |,?\))", titles)]
                        yield from ((f"table {titles[1:end]}", ()) for end in ends)
                case ast.Call(ast.Name("log_internal_error"), [_, ast.Constant(event)]):
                    yield f"log {event}", ["error", *(keyword.arg for keyword in node.keywords)]
                case ast.Call(ast.Attribute(log, level), [event, *_]) if (
                    level in LOG_METHODS and "log" in ast.unparse(log)
                ):
                    parts = [level.replace("exception", "error"), *(k.arg for k in node.keywords if k.arg)]
                    texts = [part.value for part in ast.walk(event) if isinstance(part, ast.Constant)]
                    yield from ((f"log {text}", parts) for text in texts if EVENT_NAME.fullmatch(str(text)))


def tuples(columns: ast.expr, nodes: list[ast.AST]) -> Iterator[ast.expr]:
    """Resolve an expression to column tuples, either literals or the values assigned to a name."""
    if isinstance(columns, ast.Tuple):
        yield columns
    for node in nodes:
        match node:
            case ast.Assign([target], value) | ast.AnnAssign(target, _, value) if ast.unparse(
                target
            ) == ast.unparse(columns):
                yield value


def metrics() -> Found:
    """Read the metrics from the reference page, which telemetry/test_metrics.py checks against nodes."""
    page = (REPOSITORY / "docs/reference/metrics.md").read_text("utf-8")
    for name, kind, labels in re.findall(r"^\| `([a-z_]+)` \| ([a-z]+) \| ([^|]*) \| [^|]+ \|$", page, re.M):
        yield f"metric {name}", [kind, *re.findall(r"`(\w+)`", labels)]


def settings() -> Found:
    config = ClusterBootstrapConfig(dns_server=DnsServerConfig(https_config=HttpsConfig()))
    for path, kind in setting_types().items():
        value: Any = config
        for name in path.split("."):
            value = getattr(value, name)
        yield f"setting {path}", [variable_of(path), expected(kind), f"={value}"]


def directory_keys() -> Found:
    """Yield the tables of `dns.toml`, with the keys of the structs that `Directory` reads them into."""
    tables = [
        (directory.ZONES, directory.ZoneConfig),
        (directory.ZONES, directory.ZoneOptions),
        (f"{directory.ZONES}.dnssec", directory.PolicyChange),
    ]
    for kind in directory.KINDS.values():
        tables.append((kind.section, type(kind.example)))
        if isinstance(kind, directory.KindWithSecret):
            tables.append((kind.section, directory.SecretPlace))
    for table, struct in tables:
        fields = msgspec.structs.fields(struct)
        keys = [
            f"*{each.name}" if each.required else f"{each.name}={simple(each.default)}" for each in fields
        ]
        yield f"{directory.FILE_NAME} {table}", keys


def interfaces() -> Found:
    from aspen.client import Client  # noqa: F401  loads all names

    for package, wanted in INTERFACES.items():
        for name, value in vars(import_module(package)).items():
            home = getattr(value, "__module__", package if isinstance(value, str) else "")
            if name[0] != "_" and re.match(wanted, name) and home.startswith("aspen."):
                yield from of_value(f"{package}.{name}", value)


def imports() -> Found:
    """Yield what the manual and the examples of this or a released version import, if it can be imported."""
    recorded = read(filter(Path.exists, FILES))
    released = {name.removeprefix("import ") for name in recorded if name.startswith("import ")}
    used = {name.rpartition(".")[2] for name in recorded if name.startswith("member ")}
    used.update(ATTRIBUTE.findall(documented_code()))
    # Examples get their `Node` from `bootstrap_node`, without importing the class.
    for path in {*released, *documented_imports(), "aspen.node.Node"}:
        module, _, name = path.rpartition(".")
        try:
            value = getattr(import_module(module), name)
        except (ModuleNotFoundError, AttributeError):
            continue
        has_own_lines = module in (*INTERFACES, "aspen.config")
        yield f"import {path}", () if has_own_lines else parameters(value)
        if inspect.isclass(value) and module not in INTERFACES:
            yield from used_members(path, value, used)


def used_members(path: str, cls: type, used: set[str]) -> Found:
    """Yield the public methods and attributes of `cls` whose names are in `used`."""
    constructors = [vars(base).get("__init__") for base in own_classes(cls)]
    instance_attributes = [
        name for init in constructors if inspect.isfunction(init) for name in init.__code__.co_names
    ]
    for name in used & {*dir(cls), *instance_attributes}:
        if not name.startswith("_") and not any(hasattr(base, name) for base in foreign_bases(cls)):
            member = getattr(cls, name, None)
            yield f"member {path}.{name}", parameters(member) if inspect.isroutine(member) else ()


def own_classes(cls: type) -> list[type]:
    return [base for base in cls.__mro__ if base.__module__.startswith("aspen.")]


def foreign_bases(cls: type) -> list[type]:
    return [base for base in cls.__mro__ if base not in own_classes(cls)]


def documented_code() -> str:
    """Return the examples, and the Python blocks of the manual."""
    code = [file.read_text("utf-8") for file in REPOSITORY.glob("examples/*.py")]
    for page in [REPOSITORY / "README.md", *REPOSITORY.glob("docs/**/*.md")]:
        code += PYTHON_BLOCK.findall(page.read_text("utf-8"))
    return "\n".join(code)


def documented_imports() -> Iterator[str]:
    for module, names in IMPORT.findall(documented_code()):
        without_comments = re.sub("#.*", "", names)
        for name in re.findall(r"(\w+)(?: as \w+)?", without_comments):
            yield f"{module}.{name}"


def of_value(name: str, value: Any) -> Found:
    kinds = [kind for kind in getattr(value, "__mro__", ()) if kind.__module__.startswith("aspen.")]
    bases = [f"is {kind.__name__}" for kind in kinds[1:] if issubclass(kind, Exception)]
    members = {member: getattr(value, member) for kind in kinds for member in vars(kind) if member[0] != "_"}
    fields = [f".{member}={simple(found)}" for member, found in members.items() if not callable(found)]
    yield name, [*bases, *parameters(value), *fields]
    for member, found in members.items():
        if callable(found) and (member in vars(value) or not bases):  # errors inherit each other's kinds
            yield from of_value(f"{name}.{member}", found)


def parameters(function: Any) -> Iterator[str]:
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # a constant, or an error without a constructor of its own
        return
    yield from (f"{name}=" for name in getattr(function, "old_keywords", ()))
    for place, each in enumerate(() if isinstance(function, EnumType) else signature.parameters.values()):
        if each.name != "self" and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            written = each.name if each.kind is each.KEYWORD_ONLY else f"{place} {each.name}"
            yield f"*{written}" if each.default is each.empty else f"{written}={simple(each.default)}"


def simple(value: Any) -> str:
    return str(value) if isinstance(value, str | bytes | int | float) else ""


def routes() -> Found:
    sys.path.append(str(REPOSITORY / "scripts"))
    import pages

    document = asyncio.run(pages.document())
    schemas = document["components"]["schemas"]

    def fields(path: str, schema: dict[str, Any]) -> Iterator[str]:
        schema = schemas.get(schema.get("$ref", "").rpartition("/")[2], schema)
        bare = path.lstrip("*")
        for choice in schema.get("anyOf", ()):
            yield from fields(path, choice)
        for name, value in schema.get("properties", {}).items():
            needed = "*" * (bare.startswith("body") and name in schema["required"])
            yield from fields(f"{needed}{bare}.{name}", value)
        if "items" in schema:
            yield from fields(f"{path}[]", schema["items"])
        elif "enum" in schema:
            yield from ([path] * (path != bare) + [f"{bare}={value}" for value in schema["enum"]])
        elif "type" in schema and "properties" not in schema:
            default = f"={schema['default']}" if bare.startswith("body") and "default" in schema else ""
            yield f"{path}:{schema.get('contentEncoding', schema['type'])}{default}"

    for path, methods in document["paths"].items():
        for method in methods.keys() - {"parameters"}:
            operation = methods[method]
            parts = ["*admin"] * bool(operation.get("security"))
            for each in [*methods.get("parameters", ()), *operation.get("parameters", ())]:
                parts += fields("*" * each["required"] + each["name"], each["schema"])
            for part, body in {"body": operation.get("requestBody", {}), **operation["responses"]}.items():
                parts += [f"{part} {name}" for name in body.get("headers", ())]
                for media, content in body.get("content", {}).items():
                    schema = content.get("schema", {})
                    if not schema.get("$ref", "").endswith("/Problem"):
                        parts += [f"{part} {media}", *fields(part, schema)]
            yield f"{method.upper()} {path}", parts if method != "head" else ()


if __name__ == "__main__":
    known = read(FILES[:-1])
    new = {name: parts - known.get(name, set()) for name, parts in present().items()}
    lines = [" | ".join([name, *sorted(parts)]) for name, parts in new.items() if parts or name not in known]
    FILES[-1].write_text("\n".join(sorted(lines)) + "\n", "utf-8")
