"""Lists the checks that concern views and audiences. Each is called for a zone and for its variants."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from aspen.operations.findings import ZoneFinding
from aspen.zones.review import access, aliases, chain, delegations, denial, origins, overdue, variants
from aspen.zones.review.subject import Check, Subject

SETTINGS_CHECKS: Final[tuple[Check, ...]] = (
    access.check_views_exist,
    access.check_rules_select_view,
    access.check_notify_targets,
    access.check_secondaries_can_query,
    access.check_variant_is_seen,
    access.check_catalog,
    delegations.check_published_name,
    delegations.check_delegated_in_views,
    delegations.check_conflicts,
    delegations.check_hidden_parent_records,
    delegations.check_shadowing,
    denial.check_nsec3,
    origins.check_generated_names,
)
"""These concern a zone as a whole, and ignore `Subject.names`."""

RECORD_CHECKS: Final[tuple[Check, ...]] = (
    variants.check_layers,
    variants.check_child_zones,
    delegations.check_hidden_delegations,
    aliases.check_private_targets,
    origins.check_records_below_origins,
)


def run_checks(checks: Iterable[Check], subject: Subject) -> Iterator[ZoneFinding | None]:
    for check in checks:
        yield from check(subject)


def all_findings(subject: Subject) -> Iterator[ZoneFinding | None]:
    """Yield the findings for a zone check."""
    if subject.names is not None:
        return run_checks(RECORD_CHECKS, subject)
    return run_checks(
        (chain.check_chain, overdue.check_overdue_work, *SETTINGS_CHECKS, *RECORD_CHECKS), subject
    )
