"""A library whose private names Aspen uses has an upper bound, and those names still do their job.

aioquic's are tested in `tests/transport/quic/test_internals.py`, and PyNaCl's by every test of DNS cookies.
"""

import tomllib
from typing import Annotated

import pytest
import structlog
import typer
from packaging.requirements import Requirement

from aspen.base.telemetry.embedded_log import divert_log
from aspen.base.telemetry.metrics import ProcessCollector
from tests.support import REPOSITORY


@pytest.mark.parametrize("name", ["aioquic", "prometheus-client", "pynacl", "structlog", "typer"])
def test_library_has_an_upper_bound(name):
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    (requirement,) = [each for each in map(Requirement, project["dependencies"]) if each.name == name]
    assert "<" in [specifier.operator for specifier in requirement.specifier]


def test_process_metrics_need_no_boot_time_from_proc(tmp_path):
    (tmp_path / "self").symlink_to("/proc/self")  # This is what `ProcSubset=pid` leaves.
    metrics = ProcessCollector(proc=str(tmp_path), registry=None).collect()
    assert "process_start_time_seconds" in [metric.name for metric in metrics]


def test_structlog_does_not_count_the_diversion_as_a_configuration():
    structlog.reset_defaults()
    divert_log("json", "info")
    assert not structlog.is_configured()


def test_typer_converts_values_with_the_method_that_commands_replace():
    app = typer.Typer(add_completion=False)

    @app.command()
    def double(number: Annotated[int, typer.Argument()]) -> int:
        return 2 * number

    command = typer.main.get_command(app)
    (parameter,) = command.params
    parameter.process_value = lambda context, raw: len(raw)
    assert command.main(["four"], standalone_mode=False) == 8
