"""A real node asked what its OpenAPI document says can be asked, and what it says can't: every answer is
one the document describes, none is a server error, and the node is as well as before."""

from itertools import product

import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis.errors import Unsatisfiable
from schemathesis import GenerationMode
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi import checks

from tests.support.e2e.cluster import running

CHECKS = [checks.status_code_conformance, checks.content_type_conformance, checks.response_schema_conformance]
EXAMPLES = 4  # of each operation, good ones and bad ones
LEFT_OUT = r"watch|/v1/cluster/(?!status)"
"""Streams that don't end, and what would take the node out of its cluster of one."""


@schemathesis.serializer("application/dns-message")
def octets(_context: object, value: object) -> object:
    """As they are: the library doesn't know the type."""
    return getattr(value, "data", value)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of what the library stands on
def test_every_answer_is_one_the_document_describes(tmp_path):
    few = settings(max_examples=EXAMPLES, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    nobody_else, asked = {"ASPEN_DNS_SERVER_RESOLVERS": "127.0.0.1:9"}, []
    with running(tmp_path, 1, settings=nobody_else) as (node,), requests.Session() as session:
        schema = schemathesis.openapi.from_url(f"{node.addr}/openapi.json").exclude(path_regex=LEFT_OUT)
        for found, mode in product(schema.get_all_operations(), GenerationMode):

            @few
            @given(case=found.ok().as_strategy(generation_mode=mode))
            def ask(case: schemathesis.Case) -> None:
                asked.append(case)
                if case.path.startswith("/v1/services/") and "after" in (case.query or {}):
                    case.query["wait_ms"] = 1  # it would wait for a change for minutes
                answer = case.call(session=session, timeout=30)
                case.validate_response(answer, checks=[not_a_server_error, *CHECKS])

            try:
                ask()
            except Unsatisfiable:  # an operation that takes nothing can't be asked wrongly
                assert mode is GenerationMode.NEGATIVE
        assert len(asked) > 150
        assert node.request("GET", "/healthz").status == 200
