"""Prints the state of an instance that `aspen service register` keeps."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from aspen.cli.common import Output

if TYPE_CHECKING:
    from aspen.operations.registry import ListedInstance


class Reporter:
    """Has the callbacks for `Services.keep`."""

    def __init__(self, output: Output, service: str, instance_id: str) -> None:
        self._output = output
        self._service = service
        self._id = instance_id

    def on_change(self, listed: ListedInstance) -> None:
        fields: dict[str, object] = {"passing": listed.passing, "output": listed.output}
        if listed.drained:
            fields["drained"] = True
        if listed.passing:
            state = "in DNS"
        elif listed.drained:
            state = "but drained"
        else:
            state = f"but its check fails: {listed.output}"
        self._print(f"registered, {state}", **fields)

    def on_wait(self, reason: str) -> None:
        self._print(f"waiting: {reason}", registered=False, reason=reason)

    def _print(self, text: str, **fields: object) -> None:
        document = {"service": self._service, "id": self._id, **fields}
        self._output.show(document, f"{self._service} {self._id}: {text}")
        sys.stdout.flush()
