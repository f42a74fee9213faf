"""Configures a lab machine with the production guide's settings and the fragments of a follow-up guide."""

import json
import tomllib
from collections.abc import Iterator
from typing import Any

from tests.support.cli.documented import block_with
from tests.support.lab.machines import Machine


def configure(machine: Machine, *fragments: str, without: tuple[str, ...] = ()) -> None:
    """Write `aspen.toml` and a certificate. The caller passes the secrets in the environment.

    `without` names the top-level settings and sections of the production guide that the reader deletes.
    """
    create_secrets = block_with("production.md", "ASPEN_CLUSTER_SECRET=")
    production = block_with("production.md", "auto_cluster")
    machine.run(f"{create_secrets}rm aspen.env")
    base = tomllib.loads(production.replace('host = "192.0.2.1"', f'host = "{machine.host.address}"'))
    for name in without:
        del base[name]
    settings = dict(_dotted(base))
    for fragment in fragments:
        settings.update(_dotted(tomllib.loads(fragment)))
    lines = (f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
    machine.write("/etc/aspen/aspen.toml", "".join(lines))


def _dotted(table: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Flatten a table to dotted keys, because TOML doesn't allow a section to appear twice."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _dotted(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value
