"""An answer from one view never reaches another, over any transport, while views and variants change."""

import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

import aspen
from tests.support.programs import needs
from tests.support.tiers import matrix, scaled
from tests.zones.variants.view_isolation import campaign

pytestmark = [pytest.mark.slow, needs("nginx")]


class Fault(NamedTuple):
    """A change to one module, and a transport over which it must cause a wrong answer."""

    module: str
    correct: str
    faulty: str
    transport: str


FAULTS = {
    "shared_cache": Fault("dns/cache/responder.py", "views << 40 | ", "", "udp"),
    # 1 is the number of an inside client without views.
    "shared_groups": Fault("dns/cache/responder.py", "self._groups.get(views)", "self._groups.get(1)", "udp"),
    "views_older_than_the_transaction": Fault(
        "state/zones/view_reader.py",
        "self._reload(txn)",
        "self._reload(getattr(self, 'previous', txn) if self._is_shared else txn); self.previous = txn",
        "udp",
    ),
    "subnet_from_anybody": Fault(
        "dns/cache/responder.py",
        " or client not in trusted",
        "",
        "unlisted_subnet",
    ),
    "transfer_by_network": Fault(
        "dns/answer/views.py",
        "self._by_secondary.get(unmapped(client), ())",
        "self._by_secondary.get(unmapped(client), ()) or self.for_address(client)",
        "transfer",
    ),
    "public_http_responses": Fault(
        "nameserver/doh.py", "is_private = depends_on_client or ", "is_private = ", "http_cache"
    ),
}


@pytest.mark.parametrize("workers", matrix([0, 1, 2], in_ci=[1]))
def test_no_answer_comes_from_the_wrong_view(tmp_path, workers):
    with campaign(tmp_path, workers=workers) as clients:
        report = clients.run(scaled(400, large=5_000))
    print(report)
    assert report.wrong == []


def test_views_stay_apart_while_nodes_fail_and_return(tmp_path):
    queries = scaled(600, large=2_000)
    with campaign(tmp_path, size=3) as clients:
        cluster = clients.cluster
        reports = [clients.run(queries)]
        for choose_victim in (lambda: cluster.followers()[0], cluster.leader):
            choose_victim().kill_all_processes()
            cluster.leader()
            reports.append(clients.run(queries))
            cluster.restore()
            reports.append(clients.run(queries))
        cluster.wait_same_state()
    print(*reports, sep="\n")
    assert [wrong for report in reports for wrong in report.wrong] == []


@pytest.mark.parametrize("name", matrix(FAULTS, in_ci=["shared_cache"]))
def test_planted_fault_is_caught(tmp_path, name):
    fault = FAULTS[name]
    package = tmp_path / "tree" / "aspen"
    shutil.copytree(Path(aspen.__file__).parent, package, ignore=shutil.ignore_patterns("*.so"))
    source = (package / fault.module).read_text()
    assert fault.correct in source
    (package / fault.module).write_text(source.replace(fault.correct, fault.faulty))
    with campaign(tmp_path, tree=package.parent) as clients:
        report = clients.run(1_500)
    print(f"{name}: {len(report.wrong)} wrong answers")
    assert fault.transport in {wrong.transport for wrong in report.wrong}
