"""A pytest plugin that undoes what nodes and commands change in the whole process.

Aspen normally has a process to itself. Here, its changes would affect whichever test comes next.
"""

import gc
import logging
import sys
import threading
from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
import structlog

from aspen.base import limits
from aspen.base.telemetry import logs


def pytest_configure() -> None:
    structlog.configure(logger_factory=_create_logger)


def _create_logger(*_names: str) -> structlog.PrintLogger:
    """Keep the log of a node in another thread out of the output of the command that a test is running."""
    is_test = threading.current_thread() is threading.main_thread()
    return structlog.PrintLogger(None if is_test else sys.__stdout__)


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Restore the configuration, and forget the secrets and member names that the test has registered."""
    root = logging.getLogger()
    level = root.level
    configuration = structlog.get_config()
    with (
        patch.object(structlog, "configure", partial(_configure_uncached, structlog.configure)),
        patch.object(root, "handlers", root.handlers.copy()),
        # `--json` and `aspen kv lock` silence these loggers.
        patch.object(logging.getLogger("aspen.client"), "disabled", False),
        patch.object(logging.getLogger("aspen.client.session"), "disabled", False),
        patch.object(logs, "_secrets", logs._secrets.copy()),
        patch.dict(logs._member_names),
        patch.dict(logs._process_fields),
    ):
        yield
    root.setLevel(level)
    logging.captureWarnings(False)
    structlog.configure(**configuration)
    structlog.contextvars.clear_contextvars()


def _configure_uncached(configure: Any, **options: Any) -> None:
    """A cached logger would keep this configuration for good."""
    configure(**options | {"cache_logger_on_first_use": False})


@pytest.fixture(autouse=True)
def _restore_garbage_collection() -> Iterator[None]:
    thresholds = gc.get_threshold()
    yield
    gc.set_threshold(*thresholds)


@pytest.fixture(autouse=True)
def _restore_imported_limits() -> Iterator[None]:
    """A module that is first imported during a test would keep its copies of the overridden limits."""
    values = vars(limits).copy()
    imported_before = set(sys.modules)
    yield
    for module_name in set(sys.modules) - imported_before:
        if module_name.startswith("aspen."):
            variables = vars(sys.modules[module_name])
            variables.update({name: values[name] for name in variables if name.isupper() and name in values})
