"""Keeps a cluster's configuration in a directory, as a client of the HTTP API::

    async with NodeClient("http://127.0.0.1:8080", token=token) as client:
        await export(client, Path("dns"))
        report = await apply(client, Path("dns"), dry_run=True)

`directory` and `cluster` each read a description, `core.plan` derives the steps between two of them,
`dry_run` has a node try them, and `steps` makes one step.
"""

from aspen.tools.apply.applying import apply, validate
from aspen.tools.apply.core.report import ApplyReport, StepReport
from aspen.tools.apply.exporting import ExportReport, export

__all__ = ["ApplyReport", "ExportReport", "StepReport", "apply", "export", "validate"]
