"""A plan that reveals no hidden record is accepted again, wherever it is interrupted."""

import random
from dataclasses import replace

import pytest

from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.views import ViewDefinition
from aspen.tools.apply.core.description import Description, Forward, Layer, Step, Zone, ZoneConfig, layer_name
from aspen.tools.apply.core.hidden_records import HiddenRecords
from aspen.tools.apply.core.plan import Goal, plan
from aspen.tools.apply.core.report import describe_step
from aspen.tools.apply.core.zone_text import ParsedZoneFile
from tests.support.tiers import seeds

ZONES = ("a.test.", "b.a.test.", "c.b.a.test.")
VIEWS = ("lab", "office")
NETWORKS = ("10.0.0.0/8", "10.1.0.0/16", "172.16.0.0/16")
RECORDS = ParsedZoneFile(zone_name_from_text("c.b.a.test..lab"), b"x A 10.0.0.1\ny A 10.0.0.1", 60).rrsets


def random_description(generator: random.Random) -> Description:
    def some(items, probability=0.3):
        return tuple(item for item in items if generator.random() < probability)

    def layer() -> Layer:
        return Layer(dict(some(RECORDS.items())))

    owners = {network: generator.choice((*VIEWS, None)) for network in NETWORKS}
    views = {view: ViewDefinition(tuple(each for each in NETWORKS if owners[each] == view)) for view in VIEWS}
    rules = some((layer_name(zone, view) for zone in ZONES[1:] for view in ("", *VIEWS)), 0.1)
    description = Description(
        objects={"view": views, "forward": dict.fromkeys(rules, Forward(("192.0.2.1",)))}
    )
    for name in some(ZONES, 0.7):
        config = ZoneConfig(
            enabled=generator.random() < 0.85, views=some(VIEWS), query_acl=some(NETWORKS, 0.2)
        )
        layers = {view: layer() for view in ("", *some(VIEWS))}
        description.zones[name] = Zone(config, layers, has_signatures=generator.random() < 0.3)
    return description


def after(current: Description, step: Step) -> Description:
    zones = dict(current.zones)
    objects = {kind: dict(each) for kind, each in current.objects.items()}
    if step.kind == "records":
        apex, view = zone_name_from_text(step.name)
        zone = zones[name_to_text(apex)]
        layers = dict(zone.layers)
        old = layers.pop(view, Layer({})).rrsets
        if step.after is not None:
            layers[view] = Layer({key: old[key] for key in old if key not in step.before} | step.after)
        zones[name_to_text(apex)] = replace(zone, layers=layers)
    elif step.after is None:
        del objects.get(step.kind, zones)[step.name]
    elif step.kind == "zone":
        zones[step.name] = replace(zones.get(step.name, Zone(step.after, step.layers)), config=step.after)
    else:
        objects[step.kind][step.name] = step.after
    return Description(zones, objects)


def review(current: Description, wanted: Description) -> tuple[list[Step], list[str]]:
    steps = plan(Goal(current, wanted, prune=True), new_secrets=(), own_grants=())
    hidden = HiddenRecords(current, steps)
    layers = {name: zone.layers for name, zone in current.zones.items()}
    found = (each for name in hidden.parents() for each in hidden.find_revealed(name, layers.get(name, {})))
    return steps, [problem.reason for problem in found]


def check(seed: int) -> bool:
    """Return whether the first plan was accepted."""
    generator = random.Random(seed)
    current, wanted = random_description(generator), random_description(generator)
    if seed % 2:
        wanted.objects["view"] = current.views
    steps, refusals = review(current, wanted)
    if refusals:
        return False
    for done, step in enumerate(steps, 1):
        current = after(current, step)
        resumed, refusals = review(current, wanted)
        plans = [
            [(str(each), each.diff) for each in map(describe_step, run)] for run in (steps[done:], resumed)
        ]
        assert not refusals, (seed, refusals, *plans)
    return True


def test_a_resumed_run_is_never_refused() -> None:
    accepted = list(map(check, seeds(100, large=3_000)))
    assert len(accepted) / 2 < sum(accepted) < len(accepted)


@pytest.mark.parametrize(("growing", "shrinking"), [VIEWS, VIEWS[::-1]])
def test_views_that_swap_networks_resume_with_the_same_steps(growing: str, shrinking: str) -> None:
    """The views in the middle of a run decide whom a zone refuses, and so which records stay hidden."""
    wide, narrow = ViewDefinition(("10.0.0.0/8",)), ViewDefinition(("10.1.0.0/16",))
    current = Description(objects={"view": {growing: narrow, shrinking: wide}})
    wanted = Description(objects={"view": {growing: wide, shrinking: narrow}})
    steps, _ = review(current, wanted)
    for done, step in enumerate(steps, 1):
        current = after(current, step)
        assert review(current, wanted) == (steps[done:], [])
    assert current.views == wanted.views
