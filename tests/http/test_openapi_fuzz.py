"""Fuzzes a real node with valid and invalid requests generated from its OpenAPI document.

Every response must match the document, none may be a server error, and the node must stay healthy.
The requests name arbitrary primaries, NOTIFY targets and addresses to check, so the node runs in a network
namespace that has nothing but a loopback interface.
"""

import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis.errors import Unsatisfiable
from schemathesis import GenerationMode
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi import checks

from tests.support.e2e.cluster import wait_settled
from tests.support.lab.inside import inside
from tests.support.tiers import scaled

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

CHECKS = [checks.status_code_conformance, checks.content_type_conformance, checks.response_schema_conformance]
EXAMPLES = scaled(1, large=4)  # per operation, for both valid and invalid requests
VALID_EVERY = scaled(2, large=1)
"""Every n-th operation gets valid requests."""
INVALID_EVERY = scaled(15, large=1)
"""Every n-th operation gets invalid requests, which are much slower to generate."""
EXCLUDED_PATHS = r"watch|/v1/cluster/(?!status)"
"""Endless streams, and operations that would remove the node from its cluster."""


@schemathesis.serializer("application/dns-message")
def octets(_context: object, value: object) -> object:
    """Send the bytes unchanged. Schemathesis has no serializer for this media type."""
    return getattr(value, "data", value)


@pytest.fixture
def isolated_node(lab):
    node = lab.host("isolated").node(1, init=True)
    node.start()
    wait_settled(node)
    return node


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # raised by schemathesis's dependencies
def test_responses_conform_to_the_document(isolated_node):
    few = settings(max_examples=EXAMPLES, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    cases = []
    with inside(isolated_node.on), requests.Session() as session:
        schema = schemathesis.openapi.from_url(f"{isolated_node.addr}/openapi.json")
        operations = list(schema.exclude(path_regex=EXCLUDED_PATHS).get_all_operations())
        runs = [(operation, GenerationMode.POSITIVE) for operation in operations[::VALID_EVERY]]
        runs += [(operation, GenerationMode.NEGATIVE) for operation in operations[::INVALID_EVERY]]
        for operation, mode in runs:

            @few
            @given(case=operation.ok().as_strategy(generation_mode=mode))
            def ask(case: schemathesis.Case) -> None:
                cases.append(case)
                if case.path.startswith("/v1/services/") and "after" in (case.query or {}):
                    case.query["wait_ms"] = 1  # otherwise the long poll blocks for minutes
                answer = case.call(session=session, timeout=30)
                case.validate_response(answer, checks=[not_a_server_error, *CHECKS])

            try:
                ask()
            except Unsatisfiable:  # an operation without parameters has no invalid requests
                assert mode is GenerationMode.NEGATIVE
        assert len(cases) > 60
        assert isolated_node.request("GET", "/healthz").status == 200
