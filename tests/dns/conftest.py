"""Fixtures for the DNS tests."""

from tests.support.dns.fixtures import member, served, tsig_node  # noqa: F401
