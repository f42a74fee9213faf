"""Prints the result of `--dry-run` for the commands that act on a folder of keys."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aspen.base.text import bytes_to_json
from aspen.cli.common import Output
from aspen.cli.table import pluralize, printable, text_or_escaped

if TYPE_CHECKING:
    from aspen.operations.folders import FolderKey, FolderPreview


def show_preview(output: Output, preview: FolderPreview, action: str, conflict: str = "") -> None:
    """`action` is what would be done with a key, and `conflict` what would be done if its copy exists."""
    from msgspec.structs import asdict

    lines = [
        printable(f"{conflict if item.has_conflict else action} {text_or_escaped(item.key)}")
        for item in preview.first_keys
    ]
    at_least = "" if preview.complete else "at least "
    if unlisted := preview.keys - len(preview.first_keys):
        lines.append(f"… and {at_least}{unlisted} more")
    summary = f"{at_least}{pluralize(preview.keys, 'key')} with {pluralize(preview.size, 'byte')}"
    if preview.leased:
        summary += f", {preview.leased} with a lease"
    if preview.conflicts:
        summary += f", {preview.conflicts} to {conflict} at the destination"
    lines.append(f"dry run, nothing was changed: {summary}")
    document = asdict(preview) | {"first_keys": list(map(_key_json, preview.first_keys))}
    output.show({"dry_run": document}, "\n".join(lines))


def _key_json(item: FolderKey) -> dict[str, Any]:
    properties = {"size": item.size, "is_leased": item.is_leased, "has_conflict": item.has_conflict}
    return {**bytes_to_json("key", item.key), **properties}
