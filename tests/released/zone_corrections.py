"""Switches off the corrections of released wrong results, for `zone_transcript.py`. Other tests cover them.

After one intended difference, nothing that follows in a transcript could be compared.
"""

from unittest.mock import AsyncMock, patch

from aspen.dns.zones.placeholder import is_placeholder
from aspen.state.zones.commands import ZoneDelete
from aspen.zones.aliases import stage as alias_stage
from aspen.zones.edit import importing
from aspen.zones.edit.delegation_plan import Plan
from aspen.zones.edit.delegations import Delegations
from aspen.zones.signing.delegation import delegation_records
from aspen.zones.variants.stage import VariantStage

CORRECTIONS = (
    "aspen.zones.aliases.stage._deleted_by_update",
    "aspen.zones.variants.stage.apply_alias_rules",
    "aspen.zones.aliases.comparison._is_cname_inherited",
    "aspen.zones.annotations.importing.ImportedAnnotations.note_deleted_aliases",
    "aspen.zones.user_zone._aliased_in_zone",
    "aspen.dns.answer.variant_check._check_zone_cname",
    "aspen.zones.review.access._updaters",
    "aspen.zones.review.change._introduced",
    "aspen.zones.review.change.Review._comparisons",
    "aspen.zones.review.change.Review._variants",
    "aspen.zones.bulk.copying._published_variant",
    "aspen.audit.auditor.zone_notes",
    "aspen.zones.review.variants._answering_child",
    "aspen.zones.primary.update._is_always_ignored",
    "aspen.zones.annotations.stage._commented_rdatas",
    "aspen.dns.zones.annotation._reworded",
    "aspen.dns.zones.annotation.Annotation.follow_edited_record",
    "aspen.zones.powerdns.comments._read_comments",
    "aspen.zones.history.past_change.PastChange.is_placeholder_mark",
)
"""Each of these functions is switched off by making it return an empty tuple."""


def switch_off() -> None:
    for function in CORRECTIONS:
        patch(function, lambda *_: ()).start()
    patch("aspen.zones.aliases.stage.check_edited_addresses", AsyncMock()).start()
    patch("aspen.zones.aliases.importing.check_imported_addresses").start()
    patch("aspen.zones.edit.record_changes._with_current_ttl", lambda _zone, edit: edit).start()
    _revert_displaced_by_edit()
    _revert_displaced_by_import()
    _revert_displaced_in_variant()
    _delay_delegations()


def _revert_displaced_by_edit() -> None:
    """When 714f7384 lists the addresses that an ALIAS displaces, it omits the RRsets that the edit writes."""
    corrected = alias_stage.displaced_by_edit

    def displaced_by_edit(zone, aliased, updates):
        written = {(update.owner, update.rrtype) for update in updates}
        records = corrected(zone, aliased, updates)
        return tuple(record for record in records if (record.owner, record.rrtype) not in written)

    alias_stage.displaced_by_edit = displaced_by_edit


def _revert_displaced_by_import() -> None:
    """In an import, 714f7384 lists only the addresses that it carries over, and not those in the file."""
    corrected_staging = importing.stage_alias_records
    carried_over = {}

    async def stage_alias_records(zones, apex, stage, aliases, **options):
        records = await corrected_staging(zones, apex, stage, aliases, **options)
        carried_over[stage.staged.stage_id] = records
        return records

    def displaced_by_import(zones, apex, aliased, stage_id):
        records = carried_over.get(stage_id, ())
        return tuple(record for record in records if record.owner in aliased and not is_placeholder(record))

    importing.stage_alias_records = stage_alias_records
    patch("aspen.zones.aliases.importing.displaced_by_import", displaced_by_import).start()


def _revert_displaced_in_variant() -> None:
    """In a variant, 714f7384 lists only those of the draft's displaced records that the variant stores."""
    corrected = VariantStage._plan_and_propose

    async def plan_and_propose(self, draft, large):
        def displaced_by_plan(zone, plan):
            for record in draft.displaced:
                rrset = (zone.own.node(record.owner) or {}).get(record.rrtype)
                if rrset is not None and record.rdata in rrset.rdatas:
                    yield record

        with patch("aspen.zones.variants.stage.displaced_by_plan", displaced_by_plan):
            return await corrected(self, draft, large)

    VariantStage._plan_and_propose = plan_and_propose


def omit_new_warnings() -> None:
    """The finding `alias-differs` was added after 0.3.0."""
    patch("aspen.zones.review.aliases._check_agreement", lambda *_: ()).start()


def restart_serials() -> None:
    """Up to 0.5.0, a new zone ignores the serial of a deleted one."""
    patch("aspen.zones.edit.editor.deleted_serial", lambda *_: 0).start()


def omit_import_rules() -> None:
    """Up to 0.4.0, an import's own warnings about ALIAS records and comments have no rule."""
    patch("aspen.zones.aliases.importing.ALIAS_DIFFERS", "").start()
    patch("aspen.zones.annotations.importing.ANNOTATIONS_DIFFER", "").start()


def allow_alias_races() -> None:
    """Up to 0.3.0, the leader's writes for an ALIAS and the edits that delete it ignore each other."""
    patch("aspen.zones.aliases.updater.require_unchanged", lambda *_: None).start()
    patch("aspen.zones.aliases.stage.late_placeholder_removals", lambda *_: ()).start()


def activate_unchanged_imports() -> None:
    """Up to 0.3.0, an import replaces the zone and raises its serial even if it changes no records."""
    patch.object(importing, "drop_needless_activation", AsyncMock(return_value=None)).start()


def hide_omitted_placeholders() -> None:
    """Up to 0.3.0, an import into a view hides the placeholder of an ALIAS that the view overrides."""
    patch("aspen.zones.variants.plans._keeping_placeholder", lambda _shown, wanted: wanted).start()


def delete_whole_delegations() -> None:
    """Up to 0.3.0, deleting a zone also removes the parent's NS records and glue that the zone lacks."""
    prepare = Delegations.prepare
    adopt = Plan._adopt

    def adopt_all(self, layer):
        claim = adopt(self, layer)
        if not claim.records:  # The delegation leads to other servers, so the releases leave it too.
            return claim
        stored = delegation_records(self.name, self._placement.stored(layer).node)
        return claim._replace(records=(*claim.records, *stored))

    async def prepare_deletion(self, draft):
        with patch.object(Plan, "_adopt", adopt_all if isinstance(draft.command, ZoneDelete) else adopt):
            return await prepare(self, draft)

    Delegations.prepare = prepare_deletion


def _delay_delegations() -> None:
    """714f7384 looks for a missing delegation only for a new zone, and leaves the rest to the leader."""
    prepare = Delegations.prepare
    before = {}

    def exists(self, name):
        info = self._zones.info(name.apex)
        return info is not None and (not name.view or info.variant(name.view) is not None)

    async def remember(self, draft):
        before.update(draft=draft, existed=exists(self, draft.name))
        return await prepare(self, draft)

    async def repair_less(self, names, run=None):
        draft = before.get("draft")
        if run is None or exists(self, draft.name) == before["existed"]:
            return
        if draft.name.view or (draft.restored and not draft.restored.delegation):
            return
        await self._reconcile(names, run)

    Delegations.prepare = remember
    Delegations.repair = repair_less
