"""Writes what is made from the code: docs/reference/cli.md, docs/reference/http-api.md, the tables of
docs/reference/configuration.md, and aspen/client/sync.pyi.

    python scripts/pages.py

The first is what the commands say of themselves with --help, the second what a node answers at /openapi.json.
The tables have the names, types and defaults of the configuration's structs, and their fields' docstrings.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import json
import re
import subprocess
import sys
import tempfile
import textwrap
import typing
from collections import abc, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import typer
from typer.testing import CliRunner

from aspen.cli.failures import EXIT_CODES
from aspen.cli.main import app
from aspen.cli.node.run import run
from aspen.client import Client, NodeClient, Session, sync
from aspen.client.calls import KvCalls
from aspen.config import (
    FROM_PROFILE,
    RENAMED_SETTINGS,
    SECRET_SETTINGS,
    ClusterBootstrapConfig,
    DnsServerConfig,
    HttpsConfig,
    IrohConfig,
    expected,
)
from aspen.config.sections import PkarrConfig
from aspen.config.sources import ELSEWHERE, NODE_DEFAULTS, option_settings
from aspen.config.values import types_of
from aspen.node import bootstrap_node
from aspen.operations import kv_types

DOCS: Final = Path(__file__).parents[1] / "docs"
CLI_PAGE: Final = DOCS / "reference/cli.md"
HTTP_PAGE: Final = DOCS / "reference/http-api.md"
SETTINGS_PAGE: Final = DOCS / "reference/configuration.md"
SYNC_TYPES: Final = Path(sync.__file__).with_suffix(".pyi")
COLUMNS: Final = 100
TAGS: Final = {
    "pkarr": "pkarr",
    "packets": "Packets, for operators",
    "dns": "DNS over HTTPS",
    "zones": "Zones",
    "powerdns": "The PowerDNS API",
    "kv": "Keys, leases and transactions",
    "cluster": "The cluster",
    "health": "Health and metrics",
    "ui": "The dashboard",
}
CLI_HEAD: Final = """\
What every command says with `--help`. Made from the code: `python scripts/pages.py` writes this page anew.

Commands that ask a node take its address from `--addr` or `ASPEN_ADDR` (several, separated by commas: what
one certainly did not do, the next is asked for) and the token of the admin routes from `ASPEN_ADMIN_TOKEN`.
With `--json` they print one JSON document, errors included."""
HTTP_HEAD: Final = """\
Every route of a node. Made from its own `GET /openapi.json` (OpenAPI 3.1), which has the schemas of all
bodies as well; `python scripts/pages.py` writes this page anew.

**Admin routes** are served on a loopback listener, or to those who send the token:
`Authorization: Bearer <admin_token>`. The others are open to anyone. What GET has, HEAD has too, without the
body. Not described here: `/relay`, where nodes speak with a
[relay](../how-to/discovery.md#nat-relays) over WebSocket.

Errors are JSON: `{"error": code, "reason": text}`. Further statuses that any route may answer with are 400
(a request that can't be read), 404, 405, 413, 414, 431, 500 and 503 (`no_leader`, `not_ready`, `overloaded`,
`outcome_unknown`, …)."""
METHODS: Final = ("get", "head", "put", "post", "delete", "patch")
BEGIN, END = "<!-- begin: made by python scripts/pages.py -->", "<!-- end -->"

SECTIONS: Final[tuple[tuple[str, type[msgspec.Struct]], ...]] = (
    ("", ClusterBootstrapConfig),
    ("dns_server", DnsServerConfig),
    ("dns_server.https_config", HttpsConfig),
    ("iroh", IrohConfig),
    ("pkarr", PkarrConfig),
)

INSTEAD: Final = {
    "cargo run --example NAME": "`python examples/NAME.py`",
    "./scripts/run-examples.sh": "the same",
    "nix develop": "`make install`",
    "curl http://localhost:8080/cluster-ticket": "the same, or `aspen cluster ticket`",
    "curl https://dns.iroh.link": "`aspen doctor`: it asks the service that `dns_discovery_url` names",
    "curl https://pkarr.iroh.link": "`aspen doctor`: it asks the relay that `pkarr_relay_url` names",
    "ping dns.iroh.link": "`aspen doctor`",
    "ping <peer-lan-ip>": "`aspen peers`: the path to each peer, and its round trip time",
}
"""Commands in documents of related programs → what to type instead."""

# --- the command line -------------------------------------------------------------------------


def cli_page() -> str:
    parts = ["# Command line", CLI_HEAD, EXIT_CODES]
    for path, help_text in _helps(typer.main.get_command(app), ("aspen",)):
        parts += [f"{'#' * min(len(path) + 1, 4)} {' '.join(path)}", f"```text\n{help_text}\n```"]
    return "\n\n".join(parts) + "\n"


def _helps(command: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], str]]:
    yield path, _help(path)
    for name, child in sorted(getattr(command, "commands", {}).items()):
        yield from _helps(child, (*path, name))


def _help(path: tuple[str, ...]) -> str:
    """As it is printed, but for the exit codes, which are the same everywhere."""
    shown = CliRunner().invoke(app, [*path[1:], "--help"], prog_name="aspen", terminal_width=COLUMNS)
    if shown.exit_code:
        raise SystemExit(f"{' '.join(path)} --help: {shown.output}")
    paragraphs = shown.output.strip("\n").split("\n\n")
    return "\n\n".join(p for p in paragraphs if not p.strip().startswith("Exit codes:"))


# --- HTTP -------------------------------------------------------------------------------------


def http_page(document: dict[str, Any]) -> str:
    """Of an OpenAPI document."""
    parts = ["# HTTP", HTTP_HEAD]
    schemas = document["components"]["schemas"]
    operations = [
        (path, method.upper(), operation)
        for path, methods in document["paths"].items()
        for method, operation in methods.items()
        if method in METHODS
    ]
    tags = list(dict.fromkeys([*TAGS, *(operation["tags"][0] for _, _, operation in operations)]))
    for tag in tags:
        found = [entry for entry in operations if entry[2]["tags"][0] == tag]
        if found:
            parts.append(f"## {TAGS.get(tag, tag.capitalize())}")
            parts += [
                part
                for path, method, operation in found
                for part in _operation(path, method, operation, schemas)
            ]
    return "\n\n".join(parts) + "\n"


def _operation(path: str, method: str, operation: dict[str, Any], schemas: dict[str, Any]) -> Iterator[str]:
    if method == "HEAD":
        return  # as GET, without the body
    yield f"### `{method} {path}`"
    admin = " An admin route." if operation.get("security") else ""
    summary = operation["summary"]
    yield f"{summary if summary.endswith('?') else summary.rstrip('.') + '.'}{admin}"
    rows = [_parameter(parameter) for parameter in operation.get("parameters", ())]
    if rows:
        yield "\n".join(["| parameter | in | |", "|---|---|---|", *rows])
    if body := operation.get("requestBody"):
        needed = "" if body.get("required") else ", if there is one"
        yield f"Body{needed}: {_media(body)}."
        named = [_named(what.get("schema"), schemas) for what in body["content"].values()]
        for schema in filter(None, named):
            needs = schema.get("required", ())
            fields = [_field(*field, schemas, needs) for field in _current_fields(schema).items()]
            yield "\n".join(["| field | | if it isn't given |", "|---|---|---|", *fields])
    answers = [
        f"- {status}: {_line(answer['description'])}{f' ({media})' if (media := _media(answer)) else ''}"
        for status, answer in sorted(operation["responses"].items())
        if status.startswith("2") or "content" not in answer or status in ("304", "409", "410", "412")
    ]
    yield "\n".join(answers)


def _current_fields(schema: dict[str, Any]) -> dict[str, Any]:
    """Return the properties of an object schema, without the deprecated ones."""
    properties = schema.get("properties", {})
    return {name: field for name, field in properties.items() if not field.get("deprecated")}


def _parameter(parameter: dict[str, Any]) -> str:
    need = " (required)" if parameter.get("required") and parameter["in"] != "path" else ""
    return f"| `{parameter['name']}` | {parameter['in']}{need} | {_line(parameter.get('description', ''))} |"


def _field(name: str, schema: dict[str, Any], schemas: dict[str, Any], needs: Sequence[str]) -> str:
    default = (
        "" if isinstance(schema.get("default"), (dict, type(None))) else f"`{json.dumps(schema['default'])}`"
    )
    return f"| `{name}` | {_kind(schema, schemas)} | {'refused' if name in needs else default} |"


def _kind(schema: dict[str, Any], schemas: dict[str, Any]) -> str:
    """What a field takes, in few words."""
    if found := _named(schema, schemas):
        return "{" + ", ".join(f"`{name}`" for name in _current_fields(found)) + "}"
    if choices := schema.get("anyOf"):
        return " or ".join(_kind(one, schemas) for one in choices if one.get("type") != "null")
    if schema.get("type") == "array":
        kind = _kind(schema["items"], schemas)
        return f"list of {kind}{'s' if kind.isalpha() else ''}"
    if values := schema.get("enum"):
        deprecated = schema.get("x-deprecated-values", ())
        return ", ".join(f"`{value}`" for value in values if value not in deprecated)
    return schema.get("contentEncoding") or str(schema.get("type", "any"))


def _named(schema: dict[str, Any] | None, schemas: dict[str, Any]) -> dict[str, Any] | None:
    """What a reference stands for."""
    return schemas.get((schema or {}).get("$ref", "").rpartition("/")[2])


def _media(part: dict[str, Any]) -> str:
    return ", ".join(
        f"`{media}`{_schema(what.get('schema'))}" for media, what in part.get("content", {}).items()
    )


def _schema(schema: dict[str, Any] | None) -> str:
    name = (schema or {}).get("$ref", "").rpartition("/")[2]
    return f" `{name}`" if name else ""


def _line(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


async def document() -> dict[str, Any]:
    """What a node says of its routes."""
    with tempfile.TemporaryDirectory() as folder:
        config = ClusterBootstrapConfig(
            node_id=1,
            data_dir=folder,
            cluster_secret="only to write the documentation",  # noqa: S106
            init=True,
            host="127.0.0.1",
            dns_port=0,
            quic_port=0,
            http_addr="127.0.0.1:0",
            iroh=IrohConfig(enable_mdns=False),
        )
        async with await bootstrap_node(config) as node:
            address = node.http.address
            async with NodeClient(f"http://{address[0]}:{address[1]}") as client:
                return (await client.request("GET", "/openapi.json")).read(dict[str, Any])


# --- the configuration ------------------------------------------------------------------------


def field_docs(struct: type[msgspec.Struct]) -> dict[str, str]:
    """The docstring under each field, on one line."""
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(struct))).body
    assert isinstance(definition, ast.ClassDef)
    docs: dict[str, str] = {}
    name = ""
    for statement in definition.body:
        if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
            name = statement.target.id
        elif name and isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant):
            docs[name] = " ".join(str(statement.value.value).split())
            name = ""
        else:
            name = ""
    return docs


def _tables() -> Iterator[str]:
    """The generated part of the page, line by line."""
    options = inspect.signature(run).parameters
    flags = {
        path: f"--{name.replace('_', '-')}" for name, path in option_settings().items() if name in options
    }
    for prefix, struct in SECTIONS:
        yield f"## `[{prefix}]`" if prefix else "## Top level"
        yield ""
        yield "| setting | takes | default | flag | what it does |"
        yield "|---|---|---|---|---|"
        docs = field_docs(struct)
        types = types_of(struct, f"{prefix}." if prefix else "")
        for field in msgspec.structs.fields(struct):
            path = f"{prefix}.{field.name}" if prefix else field.name
            if path in types and path not in RENAMED_SETTINGS:
                cells = (
                    f"`{field.name}`",
                    expected(types[path]),
                    _default(path, field),
                    f"`{flags[path]}`" if path in flags else "",
                    docs.get(field.name, ""),
                )
                yield "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"
        yield ""
    yield "## Names from elsewhere"
    yield ""
    yield "A file may come from a related program. Aspen refuses these names and says what to write instead:"
    yield ""
    yield "| name | instead |"
    yield "|---|---|"
    for name, instead in ELSEWHERE.items():
        yield f"| `{name}` | {instead} |"
    yield ""
    yield "These commands from related documents have an equivalent:"
    yield ""
    yield "| command | instead |"
    yield "|---|---|"
    for command, instead in INSTEAD.items():
        yield f"| `{command}` | {instead} |"


def settings_page(text: str) -> str:
    """The page with its generated part replaced: what is written around it stays."""
    before, _, rest = text.partition(BEGIN)
    _, _, after = rest.partition(END)
    return f"{before}{BEGIN}\n\n" + "\n".join(_tables()).rstrip() + f"\n\n{END}{after}"


def _default(path: str, field: Any) -> str:
    default = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    default = NODE_DEFAULTS.get(path, default)
    if path in SECRET_SETTINGS or default is None or default in ("", []):
        return ""
    if default == FROM_PROFILE:
        return ""
    if isinstance(default, bool):
        return str(default).lower()
    return ", ".join(default) if isinstance(default, list) else str(default)


# --- the client without an event loop -----------------------------------------------------------


SYNC_HIDDEN: Final = {
    sync.SyncClient: ("pause", "perform"),
    sync.Session: (
        *("leave", "retry", "run", "scan", "take", "wait_changed", "wait_deleted", "while_alive"),
        *("changed", "gone", "living", "patiently"),  # old names
    ),
}
"""Methods that only the package itself needs."""


class _Annotation(str):
    __repr__ = str.__str__


def sync_types() -> str:
    """The classes of `aspen.client.sync`, with the signatures of their asynchronous namesakes."""
    imports = defaultdict[str, set[str]](
        set, {"asyncio": {"Event"}, "typing": {"TypeVar"}, Client.__module__: {"Client"}}
    )
    classes = []

    def plain(function: Any, annotation: Any) -> Any:
        """An annotation without what is asynchronous. Notes what it needs."""
        if not isinstance(annotation, str):
            return annotation
        text = re.sub(r"AsyncGenerator\[(.+), None\]", r"Generator[\1]", annotation)
        text = text.replace("kv_types.", "").replace("KvCalls", "SyncClient")
        known = {**vars(typing), **vars(abc), **vars(kv_types), **function.__globals__}
        for name in known.keys() & re.findall(r"(?<![\w.])[A-Za-z]\w*", text):
            is_alias = getattr(known[name], "__name__", name) != name
            imports[KvCalls.__module__ if is_alias else known[name].__module__].add(name)
        return _Annotation(text)

    def method(name: str, function: Any) -> str:
        function = inspect.unwrap(function)
        signature = inspect.signature(function)
        signature = signature.replace(
            parameters=[
                each.replace(annotation=plain(function, each.annotation))
                for each in signature.parameters.values()
            ],
            return_annotation=plain(function, signature.return_annotation),
        )
        return f"def {name}{signature}:\n" + (
            f'    """{function.__doc__}"""' if function.__doc__ else "    ..."
        )

    for kind in (sync.SyncClient, sync.Session, sync.Lock, sync.Election, sync.Counter, sync.Barrier):
        origin = kind._kind
        source = "".join(inspect.getsource(base) for base in origin.__mro__[:-1])
        fields = dict(re.findall(r"self\.([a-z]\w*) = (0|asyncio\.Event\(\))\n", source))
        members = [f"{name}: {'int' if value == '0' else 'Event'}" for name, value in fields.items()]
        members += ["calls: Client"] * (origin is Client)
        for name, each in inspect.getmembers(origin, lambda each: isinstance(each, property)):
            members.append(f"@property\n{method(name, each.fget)}")
        members.append(method("__init__", origin.__init__))
        if hasattr(origin, "__aenter__"):
            members += [method("__enter__", origin.__aenter__), method("__exit__", origin.__aexit__)]
        for name, function in inspect.getmembers(kind, inspect.isfunction):
            if name[0] != "_" and name not in SYNC_HIDDEN.get(kind, ("run",)):
                members.append(method(name, function))
        about = (kind.__doc__ or origin.__doc__).replace("async ", "")
        classes.append(f'class {kind.__name__}:\n"""{about}"""\n' + "\n".join(members))
    for module in ("builtins", sync.__name__, Session.__module__):  # what the file itself has
        imports.pop(module, None)
    lines = [f"from {module} import {', '.join(names)}" for module, names in imports.items()]
    head = ["# Made by python scripts/pages.py.", *lines, 'T = TypeVar("T")']
    text = "\n".join([*head, *(each.replace("\n", "\n    ") for each in classes)])
    for command in (["check", "--select=I", "--fix-only", "--quiet"], ["format"]):
        ruff = [
            sys.executable,
            "-m",
            "ruff",
            *command,
            "--stdin-filename=sync.pyi",
            f"--config={DOCS.parent}/pyproject.toml",
            "-",
        ]
        text = subprocess.run(ruff, input=text, capture_output=True, text=True, check=True).stdout  # noqa: S603
    return text


def main() -> None:
    CLI_PAGE.write_text(cli_page(), "utf-8")
    HTTP_PAGE.write_text(http_page(asyncio.run(document())), "utf-8")
    SETTINGS_PAGE.write_text(settings_page(SETTINGS_PAGE.read_text("utf-8")), "utf-8")
    SYNC_TYPES.write_text(sync_types(), "utf-8")


if __name__ == "__main__":
    main()
