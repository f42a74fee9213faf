"""Aspen works with this build of Python.

Portable builds lack some names that others have. CI uses one of them, conda-forge's.
"""

import ast
import pkgutil
import re
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import REPOSITORY
from tests.support.cli.documented import allocate_port_ranges, blocks, run, running_cluster
from tests.support.e2e.cluster import wait_settled
from tests.support.programs import needs
from tests.support.released.http_cases import CASES, INIT
from tests.support.released.nodes import isolated, node_of
from tests.support.released.replay import connect, is_accepted, operations, path_template, request

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("empty_folder_and_environment")]


def standard_names(file: Path) -> Iterator[str]:
    """Yield the names that a module takes from the standard library, such as `os.fsync`."""
    nodes = list(ast.walk(ast.parse(file.read_text("utf-8"))))
    imports = [alias for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    modules = {alias.asname or alias.name: alias.name for alias in imports}
    names = list(modules.values())
    for node in nodes:
        match node:
            case ast.ImportFrom(module=module, level=0):
                names += [f"{module}.{alias.name}" for alias in node.names]
            case ast.Attribute(value=ast.Name(id=name)) if name in modules:
                names.append(f"{modules[name]}.{node.attr}")
    yield from (name for name in names if name.partition(".")[0] in sys.stdlib_module_names)


def exists(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except AttributeError, ImportError:
        return False
    return True


def test_build_has_every_name_that_aspen_takes_from_the_standard_library():
    names = {name for file in (REPOSITORY / "aspen").rglob("*.py") for name in standard_names(file)}
    assert names >= {"os.fsync", "socket.SCM_RIGHTS", "signal.SIGTERM", "collections.deque"}
    missing = [name for name in ("os.planted", *sorted(names)) if not exists(name)]
    assert missing == ["os.planted"], "Take the other names from aspen/base/linux.py, with a fallback."


def assert_no_traceback(log: str) -> None:
    assert log
    assert not re.search(r'Traceback|"exception"', log), log


@needs("dig")
def test_commands_of_the_readme_and_a_watch_that_runs_a_command(tmp_path):
    (commands,) = [block.code for block in blocks(REPOSITORY / "README.md") if not block.how]
    with running_cluster(tmp_path, ports := allocate_port_ranges(), nodes=1):
        output = run(commands, tmp_path, ports)
        watched = run("aspen kv watch greeting --initial --count 1 -- tr a-z A-Z", tmp_path, ports)
    assert set(output.splitlines()) >= {"192.0.2.1", '"relay=https://relay.example./"', "hello"}
    assert watched == "HELLO"
    assert_no_traceback("".join(log.read_text("utf-8") for log in tmp_path.rglob("*.log")))


@pytest.mark.root
def test_every_route_answers(tmp_path):
    nodes = [node_of(None, tmp_path, node_id) for node_id in (1, 2)]
    failures = []
    with isolated(tmp_path, *nodes), closing(connect(*nodes)) as side:
        document = side.send(request("GET /openapi.json")).json
        untested = operations(document)
        for number, case in enumerate([INIT, *CASES]):
            side.prepare(case, number)
            template = path_template(case.request.path, document)
            methods = [case.request.method]
            if methods == ["GET"]:
                methods += [other for other in ("HEAD", "OPTIONS") if f"{other} {template}" in untested]
            for method in methods:
                answer = side.send(replace(case.request, method=method), case.events)
                if is_accepted(answer) or answer.status == case.status:
                    untested.discard(f"{method} {template}")
                else:
                    failures.append(f"{case.line}, as {method}: {answer.status} {answer.body!r:.200}")
            if case is INIT:
                wait_settled(side.node)
    for node in nodes:
        assert_no_traceback(node.log())
    assert not failures, "\n".join(failures)
    assert not untested, "Add a case to http_cases.py for each of these operations."
