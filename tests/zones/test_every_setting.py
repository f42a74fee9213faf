"""A new field of `ZoneSettings` can't be forgotten in the command line, the dashboard or zone copying."""

import json
import re

import msgspec
import pytest

from aspen.operations.zone_data import ZoneSettings
from tests.support import REPOSITORY
from tests.support.cli.runner import aspen
from tests.support.real_node import node_in_thread, url_of

ZONE = "example.com"
OPTIONS = [
    "--disable",
    "--default-ttl=60",
    "--zone-consistency=leader",
    "--rotate-addresses",
    "--view=office",
    "--query-acl=192.0.2.0/24",
    "--transfer-acl=192.0.2.0/24",
    "--transfer-key=key.example",
    "--update-acl=192.0.2.0/24",
    "--update-key=key.example",
    "--update-self=* A",
    "--update-selfsub=* TXT",
    "--notify=127.0.0.1:1",
]
"""These give every setting a value other than its default. Add the option of a new setting here."""

ONLY_FOR_POWERDNS = {"powerdns_metadata": "only the PowerDNS API reads and writes it"}
GRANTS = ["transfer_acl", "transfer_keys", "update_acl", "update_keys", "update_self", "update_selfsub"]
NOT_COPIED = {
    **ONLY_FOR_POWERDNS,
    **dict.fromkeys(GRANTS, "nobody may transfer or update a copy until the operator allows it"),
    "notify": "the source's secondaries don't know the copy",
    "enabled": "a disabled zone can serve as a template",
}


def changed_settings(zone: str) -> set[str]:
    defaults = ZoneSettings()
    shown = json.loads(aspen("zone", "show", zone, "--json").stdout)["settings"]
    settings = msgspec.convert(shown, ZoneSettings)
    return {name for name in shown if getattr(settings, name) != getattr(defaults, name)}


def dashboard_settings() -> set[str]:
    """Return the fields of the settings form, and the settings that other controls send."""
    folder = REPOSITORY / "aspen/dashboard/zones"
    source = "".join(file.read_text("utf-8") for file in folder.rglob("*.js"))
    (form,) = re.findall(r"^const SETTINGS = \{(.*?)^\};", source, re.DOTALL | re.MULTILINE)
    fields = re.findall(r"^  (\w+):", form, re.MULTILINE)
    from_menus = re.findall(r"saveSettings\(zone, \{ (\w+)", source)
    from_secondaries = re.findall(
        r"return \{ (\w+): .*\bcurrent\b", (folder / "secondaries.js").read_text("utf-8")
    )
    return {*fields, *from_menus, *from_secondaries}


@pytest.mark.usefixtures("empty_folder_and_environment")
def test_each_setting_is_handled_or_expressly_left_out(tmp_path, monkeypatch):
    fields = set(ZoneSettings.__struct_fields__) - {"include_generated"}  # It can only be true.
    with node_in_thread(tmp_path / "node") as running:
        monkeypatch.setenv("ASPEN_ADDR", url_of(running.node))
        aspen("view", "set", "office", "--network", "192.0.2.0/24")
        aspen("zone", "key", "add", "key.example")
        aspen("zone", "create", ZONE, "--ns", "ns.example.net.")
        aspen("zone", "configure", ZONE, *OPTIONS)
        aspen("zone", "copy", ZONE, "copy.example")

        assert changed_settings(ZONE) == fields - ONLY_FOR_POWERDNS.keys(), "the command line"
        assert changed_settings("copy.example") == fields - NOT_COPIED.keys(), "zone copying"
    assert dashboard_settings() == fields - ONLY_FOR_POWERDNS.keys(), "the dashboard"
