"""A program that embeds nodes decides where their log goes, and can tell the nodes apart."""

import asyncio
import json
import logging

import pytest
import structlog

from aspen.api import KvClient, ViewClient, WriteCommand
from tests.support.real_node import COOKIE, real_node


@pytest.fixture
def aspen_logger(monkeypatch):
    """Return the logger `aspen`, in the state of a program that hasn't set up any logging."""
    structlog.reset_defaults()
    logger = logging.getLogger("aspen")
    monkeypatch.setattr(logger, "parent", logging.RootLogger(logging.WARNING))  # pytest uses the real root.
    monkeypatch.setattr(logger, "handlers", [])
    yield logger
    logger.setLevel(logging.NOTSET)
    logger.propagate = True
    logging.disable(logging.NOTSET)


async def test_log_goes_to_standard_error_and_names_each_node(aspen_logger, tmp_path, capsys):
    async def run(name: str, node_id: int) -> None:
        async with real_node(tmp_path / name, node_id=node_id, slow_operation_ms=1) as node:
            await KvClient(node).write(WriteCommand.Set("large", bytes(500_000)))
            await ViewClient(node).set_view(name, networks=["192.0.2.0/24"])
            await node.check(10_000)
        assert structlog.contextvars.get_contextvars() == {}

    await asyncio.gather(run("unnumbered", 0), run("seventh", 7))
    structlog.get_logger().debug("from_the_program")
    output = capsys.readouterr()
    (own_line,) = output.out.splitlines()
    assert "from_the_program" in own_line
    entries = [json.loads(line) for line in output.err.splitlines()]
    assert [entry for entry in entries if "node" not in entry or entry["level"] == "debug"] == []
    assert {entry["node"] for entry in entries if entry["logger"] == "aspen.raft"} == {1, 7}
    views = {entry["view"]: entry["node"] for entry in entries if entry["event"] == "view_configured"}
    assert views == {"unnumbered": 1, "seventh": 7}


async def test_settings_apply_and_their_warnings_are_logged(aspen_logger, tmp_path, capsys):
    async with real_node(tmp_path, settle=False, log_level="warning", log_format="console", ractor_port=0):
        printed = capsys.readouterr().err
    assert "says='ractor_port has no effect" in printed
    assert "[info" not in printed


async def test_log_can_be_silenced(aspen_logger, tmp_path, capsys):
    aspen_logger.setLevel(logging.CRITICAL + 1)
    async with real_node(tmp_path, settle=False, ractor_port=0):
        structlog.get_logger("aspen.raft").critical("node_halted")
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("reduce_log", "printed"),
    [
        (lambda _: logging.disable(), []),
        (lambda logger: logger.parent.setLevel(logging.ERROR), ["error"]),
        (lambda logger: setattr(logger, "propagate", False), ["warning", "error"]),
    ],
    ids=["disable", "root level", "no propagation"],
)
async def test_log_can_be_reduced_without_a_handler(aspen_logger, tmp_path, capsys, reduce_log, printed):
    reduce_log(aspen_logger)
    async with real_node(tmp_path, settle=False):
        pass
    capsys.readouterr()
    for level in logging.INFO, logging.WARNING, logging.ERROR:
        structlog.get_logger("aspen.raft").log(level, "leadership")
    assert [json.loads(line)["level"] for line in capsys.readouterr().err.splitlines()] == printed


async def test_handler_gets_redacted_entries(aspen_logger, tmp_path, capsys, caplog):
    aspen_logger.addHandler(caplog.handler)
    aspen_logger.setLevel(logging.INFO)
    async with real_node(tmp_path, settle=False):
        structlog.get_logger("aspen.node").exception("failed", exc_info=ValueError(f"100 % {COOKIE}"))
    assert capsys.readouterr() == ("", "")
    assert "initial_sync_complete node=1" in caplog.messages
    assert "failed\nValueError: 100 % [redacted]" in caplog.messages
    assert {"event": "initial_sync_complete", "node": 1} in [record.fields for record in caplog.records]


async def test_program_keeps_its_structlog_configuration(aspen_logger, tmp_path, capsys):
    capture = structlog.testing.LogCapture()
    structlog.configure(processors=[structlog.contextvars.merge_contextvars, capture])
    configuration = structlog.get_config()
    async with real_node(tmp_path, settle=False):
        assert structlog.get_config() == configuration
    assert {"event": "initial_sync_complete", "node": 1, "log_level": "info"} in capture.entries
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize("function", ["configure", "configure_once"])
async def test_program_can_configure_structlog_after_the_start(aspen_logger, tmp_path, capsys, function):
    async with real_node(tmp_path) as node:
        getattr(structlog, function)(processors=[structlog.processors.LogfmtRenderer()])
        await ViewClient(node).set_view("office", networks=["192.0.2.0/24"])
    assert "event=view_configured" in capsys.readouterr().out
