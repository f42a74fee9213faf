"""Random changes to a zone and its variants, checked against a naive model and against signing anew."""

import asyncio
import random

import pytest

from aspen.base import limits
from aspen.dns.dnssec.records import CDS, RRSIG, rrsig_key_tag
from aspen.dns.wire.message import DNAME, NS
from aspen.state.zones.change import unwrap
from aspen.state.zones.commands import (
    STAGE_ID_BYTES,
    ChangeKind,
    RecordUpdate,
    ZoneChunk,
    ZoneCollect,
    ZoneEdit,
    ZoneLayers,
    ZoneSign,
    ZoneStatus,
)
from tests.support.dns.signed_world import APEX, DAY_S, FILE_HEAD, hosts
from tests.support.dns.variant_world import OWNERS, VIEWS, VariantWorld, ViewSecondary, random_change
from tests.support.real_node import set_limit
from tests.support.tiers import seeds

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]


@pytest.fixture
async def model(tmp_path, monkeypatch):
    model = VariantWorld(tmp_path / "store")
    model.pin_renewals(monkeypatch)
    model.add_views()
    await model.create("a A 192.0.2.1", "a TXT one", "a.b A 192.0.2.1", "z CNAME ns1")
    yield model
    model.store.close()


@pytest.fixture(params=["nsec", "nsec3"])
async def signed(model, request):
    """A signed zone with a variant that overrides, adds and hides a name."""
    model.denial = request.param
    with model.in_view("red"):
        await model.change("set a A 10.0.0.1", "set b A 10.0.0.2", "delete z")
    await model.secure()
    return model


def check_views(model):
    for view in VIEWS:
        model.check_view(view)


@pytest.mark.parametrize("denial", [None, "nsec", "nsec3"])
@pytest.mark.parametrize("seed", seeds(1, large=30, first=1))
async def test_views_match_the_model(model, seed, denial):
    rng = random.Random(seed)
    model.denial = denial
    if denial:
        await model.secure()
    secondaries = [ViewSecondary(model, view) for view in VIEWS]
    for _ in range(80):
        view = rng.choice(("", *VIEWS))
        await model.try_change(view, random_change(rng, may_reset=bool(view)))
        check_views(model)
        rng.choice(secondaries).follow()
    assert all(secondary.incremental_transfers for secondary in secondaries)


@pytest.mark.parametrize("seed", seeds(1, large=30, first=1))
async def test_edit_changes_only_its_rrset_in_its_view(model, seed):
    rng = random.Random(seed)
    for _ in range(100):
        await model.try_change("", random_change(rng, may_reset=False))
        line = random_change(rng, may_reset=False)
        operation, label, *record = line.split()
        owner = OWNERS[label]
        before = {view: model.shown(view) for view in ("", *VIEWS)}
        if not await model.try_change("red", line):
            continue
        after = {view: model.shown(view) for view in before}
        old = before.pop("red")
        new = after.pop("red")
        assert after == before
        old_node = old.pop(owner, {})
        new_node = new.pop(owner, {})
        if DNAME not in {*old_node, *new_node}:
            assert new == old
        changed_types = {
            rrtype for rrtype in {*old_node, *new_node} if old_node.get(rrtype) != new_node.get(rrtype)
        }
        if not record:
            assert new_node.keys() <= ({NS} if label == "@" else set())
        else:
            assert len(changed_types) <= 1
            assert operation == "delete" or new_node


@pytest.mark.parametrize("is_staged", [False, True])
@pytest.mark.parametrize("seed", seeds(1, large=15, first=1))
async def test_exports_can_be_imported_as_another_variant(signed, seed, is_staged, monkeypatch):
    rng = random.Random(seed)
    for _ in range(30):
        view = rng.choice(("", "red"))
        await signed.try_change(view, random_change(rng, may_reset=False))
    if is_staged:
        set_limit(monkeypatch, "VARIANT_INLINE_NAMES", 1)
    for differences in (False, True):
        with signed.in_view("blue"):
            await signed.bring_in(signed.export("red", differences=differences))
            assert signed.shown("blue") == signed.shown("red")
            check_views(signed)
            await signed.delete()
    assert not signed.imports()


@pytest.mark.parametrize("seed", seeds(1, large=15, first=1))
async def test_undo_restores_what_the_variant_stored(signed, seed):
    rng = random.Random(seed)
    for _ in range(30):
        before = signed.stored("red")
        await signed.try_change("red", random_change(rng, may_reset=True))
        await signed.try_change("", random_change(rng, may_reset=False))
        if signed.stored("red") != before and rng.random() < 0.5:
            await signed.undo("red")
            assert signed.stored("red") == before
            check_views(signed)


@pytest.mark.parametrize("seed", seeds(1, large=15, first=1))
async def test_knot_and_bind_accept_views_after_random_changes(signed, seed):
    rng = random.Random(seed)
    for _ in range(3):
        for _ in range(20):
            view = rng.choice(("", *VIEWS))
            change = random_change(rng, may_reset=bool(view))
            if "DNAME" not in change:  # Knot refuses a DNAME that ends up at or below a delegation.
                await signed.try_change(view, change)
        for view in ("", *VIEWS):
            signed.verify_view(view)


@pytest.mark.parametrize("is_staged", [False, True])
async def test_variants_follow_a_switch_of_the_chain(signed, is_staged, monkeypatch):
    if is_staged:
        set_limit(monkeypatch, "VARIANT_INLINE_NAMES", 1)
    secondary = ViewSecondary(signed, "red")
    for signed.denial in ("nsec3", "nsec", "nsec3"):
        await signed.secure()
        assert bool(signed.variant("red").nsec3param) == (signed.denial == "nsec3")
        check_views(signed)
        secondary.follow()
    assert not signed.imports()


def interfere_with_uploads(model, interfere):
    """Await `interfere()` before each chunk of records or signatures, except those that it sends itself."""
    propose = model.propose
    busy = asyncio.Lock()

    async def interfere_and_propose(command):
        if isinstance(command, ZoneChunk) and not busy.locked():
            async with busy:
                await interfere()
        return await propose(command)

    model.propose = interfere_and_propose


@pytest.mark.parametrize("seed", seeds(3, large=40, first=1))
async def test_uploaded_variants_catch_up_with_changes_during_signing(model, seed, monkeypatch):
    set_limit(monkeypatch, "VARIANT_EARLY_STAGE_NAMES", 0)
    rng = random.Random(seed)

    async def change_randomly():
        for view in rng.choices(("", *VIEWS), k=6):
            await model.try_change(view, random_change(rng, may_reset=bool(view)))

    await change_randomly()
    interfere_with_uploads(model, change_randomly)
    for model.denial in ("nsec", "nsec3", "nsec"):
        await model.secure()
        check_views(model)
        await model.bring_in(FILE_HEAD + "a.b TXT imported\n")
        check_views(model)
    assert not model.imports()


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_uploaded_variant_goes_away_during_signing(signed, is_replaced, monkeypatch):
    set_limit(monkeypatch, "VARIANT_EARLY_STAGE_NAMES", 0)
    original = signed.variant("red").variant

    async def remove_variant():
        if signed.variant("red").variant == original:
            with signed.in_view("red"):
                await signed.delete()
                if is_replaced:
                    await signed.change("set b A 10.0.0.3")

    interfere_with_uploads(signed, remove_variant)
    signed.denial = "nsec" if signed.denial == "nsec3" else "nsec3"
    assert (await signed.secure()).denial == signed.denial
    assert signed.variant("red").exists == is_replaced
    check_views(signed)
    assert not signed.imports()


async def test_variants_are_sent_inline_if_stages_are_scarce(signed, monkeypatch):
    set_limit(monkeypatch, "VARIANT_EARLY_STAGE_NAMES", 0)
    for number in range(limits.ZONE_STAGES - 1):
        signed.apply(ZoneChunk(bytes([number]) * STAGE_ID_BYTES, APEX, 0, ()))
    assert len(signed.imports()) == limits.ZONE_STAGES - 1
    signed.denial = "nsec" if signed.denial == "nsec3" else "nsec3"
    assert (await signed.secure()).denial == signed.denial
    check_views(signed)


async def test_activation_does_not_sign_a_large_variant(model):
    """Otherwise, it would take too long to succeed between two changes."""
    with model.in_view("red"):
        await model.change(*(f"add {record}" for record in hosts(300)))
    propose = model.propose
    activations = []

    async def record_and_propose(command):
        if isinstance(command, ZoneLayers) and isinstance(unwrap(command).command, ZoneSign):
            activations.append(unwrap(command))
        return await propose(command)

    model.propose = record_and_propose
    await model.secure()
    [activation] = activations
    [variant] = activation.variants
    assert variant.chain.staged
    assert not variant.chain.nodes
    assert model.variant("red").own.all_dnssec(b"\x04h299" + APEX)


async def test_small_change_with_many_signatures_is_staged(signed, monkeypatch):
    set_limit(monkeypatch, "VARIANT_INLINE_DNSSEC_BYTES", 1)
    old_id = signed.variant("red").variant.signatures_id
    with signed.in_view("red"):
        await signed.change("reset a", "set x.a.b TXT one")
    assert signed.variant("red").variant.signatures_id != old_id
    check_views(signed)
    assert not signed.imports()


async def test_knot_accepts_a_signed_view(signed):
    with signed.in_view("red"):
        await signed.change("set * TXT any", "set sub NS ns.sub", "set ns.sub A 10.0.0.3", "delete a.b")
    signed.verify_view("red")


async def test_variant_stores_few_signatures(model):
    await model.change(*(f"set {host}" for host in hosts(50)))
    await model.secure()
    with model.in_view("red"):
        await model.change("set h7 A 10.0.0.7", "delete h20", "delete h21")
    stored = [owner[1 : 1 + owner[0]] for owner, _ in model.variant("red").own.walk_dnssec()]
    assert stored == [b"h2", b"h7"]


@pytest.mark.parametrize("is_staged", [False, True])
async def test_import_of_a_signed_zone_keeps_its_variants(signed, is_staged, monkeypatch):
    if is_staged:
        set_limit(monkeypatch, "VARIANT_INLINE_NAMES", 1)
    before = signed.stored("red")
    await signed.bring_in(FILE_HEAD + "a CNAME z\nb NS ns1\nz TXT new\n")
    assert signed.stored("red") == before
    check_views(signed)


async def test_renewal_covers_the_variants(signed):
    for _ in range(8):
        await signed.renew(5 * DAY_S)
        check_views(signed)


async def test_rollover_signs_the_variants_with_the_new_key(signed):
    await signed.renew(2 * DAY_S, times=3)
    await signed.ds_seen()
    await signed.renew(2 * DAY_S, times=3)
    [old_key] = signed.keys().zone_signers
    await signed.roll_over()
    for _ in range(12):
        signed.parent.put(*signed.published(CDS))
        await signed.renew(DAY_S)
        check_views(signed)
    [new_key] = signed.keys().zone_signers
    tags = {rrsig_key_tag(record.rdata) for record in signed.transferred("red") if record.rrtype == RRSIG}
    assert tags == {new_key.tag} != {old_key.tag}


async def test_unsigning_removes_the_variants_signatures(signed):
    await signed.unsecure(force=True)
    assert not any(record.rrtype == RRSIG for record in signed.transferred("red"))
    await signed.secure()
    check_views(signed)


async def test_delegation_of_a_child_zone_reaches_the_variants(signed):
    await signed.create(zone="c.example.com")
    assert any(NS in node for owner, node in signed.shown("red").items() if owner.startswith(b"\1c"))
    check_views(signed)


async def test_signed_change_without_the_variants_conflicts(signed):
    edit = ZoneEdit(APEX, (RecordUpdate(ChangeKind.DELETE_NAME, OWNERS["a"]),))
    assert signed.apply(signed.signed_step(edit)).status is ZoneStatus.CONFLICT


async def test_deleted_zone_leaves_no_records_of_its_variants(signed):
    await signed.delete()
    signed.apply(ZoneCollect())
    with signed.store.read() as txn:
        assert txn.stat(signed.store.tables["rrsets"])["entries"] == 0
