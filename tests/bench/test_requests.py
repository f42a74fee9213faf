"""The benchmark of small requests and its load generator, against real servers."""

import pytest

from bench import grpc, peers, requests
from bench.__main__ import figure
from bench.load import Plan, Replayer, Script, http_request
from bench.traffic import Certificate
from tests.support.programs import needs, require

pytestmark = [pytest.mark.nightly, needs("go")]


@pytest.mark.parametrize("peer", requests.PROGRAMS)
def test_rows_are_measured(peer, capsys):
    require(*requests.PROGRAMS[peer])
    rows = [row for row in requests.ROWS if row.site.peer == peer]
    requests.main([f"--only={','.join(row.name for row in rows)}", "--seconds=1", "--rounds=1"])
    figures = {each["name"]: each for each in map(figure, capsys.readouterr().out.splitlines()) if each}
    for row in rows:
        result = figures[f"{row.prefix}_{row.figure}"]
        assert min(result["aspen"], result["peer"]) > 0


@needs("etcd")
def test_failed_requests_are_never_counted(tmp_path, capfd):
    failures = {
        "404 Not Found": Script([http_request("GET", "/missing")]),
        "ended without a response": grpc.script("KV/Put", [grpc.message({2: b"a value without a key"})]),
        "unexpected response": grpc.script("KV/Range", [grpc.message({1: b"missing"})], b"its value"),
    }
    replayer = Replayer(tmp_path)
    with peers.etcd(tmp_path, 1, Certificate.create(tmp_path)) as etcd:
        for cause, script in failures.items():
            with pytest.raises(RuntimeError, match="exit code 1"):
                replayer.run(Plan(etcd.client_port, script, clients=1), [], seconds=0.1)
            assert cause in capfd.readouterr().err
        with pytest.raises(OSError, match="key is not provided"):
            grpc.put(etcd.client_port, b"", b"value")
