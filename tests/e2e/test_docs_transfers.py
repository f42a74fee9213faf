"""docs/how-to/zones.md as it stands: its commands run, and its configurations are good to who reads them."""

import os
import re
import shutil

import pytest

from tests.support.cli.documented import BIN, ROOT, blocks_for
from tests.support.e2e.secondaries import run

PAGE = (ROOT / "docs" / "how-to/zones.md").read_text("utf-8")


@pytest.mark.skipif(not (shutil.which("nsupdate") and shutil.which("dig")), reason="no nsupdate and dig")
def test_the_commands_of_the_page_do_what_it_says(request, single, tmp_path):
    leader, said = single.leader(), []
    environment = {**os.environ, "ASPEN_ADDR": leader.addr, "PATH": f"{BIN}:{os.environ['PATH']}"}
    for block in blocks_for(request)["how-to/zones.md"]:
        text = re.sub(r"(-p|127\.0\.0\.1) 5300", rf"\1 {leader.dns_port}", block)
        # The node is its own primary.
        text = text.replace("192.0.2.9", f"127.0.0.1:{leader.dns_port}")
        # The secondary of the page isn't there: nobody is told.
        text = re.sub(r'( \\\n )? --notify "192\.0\.2\.7#transfer\.example"', "", text)
        said.append(run("bash", "-eu", "-c", text, cwd=tmp_path, env=environment))
    assert "transfer.example." in said[0]
    assert "secret" not in said[0]
    assert any("XFR size" in text and "ns1.example.com." in text for text in said)
    assert [rdata.to_text() for rdata in leader.dig("www.example.com", "A").answer[0]] == ["192.0.2.80"]


@pytest.mark.parametrize("checker", ["knotc -c c conf-check", "nsd-checkconf c", "named-checkconf c"])
def test_a_configuration_of_the_page_is_good(tmp_path, checker):
    knot = re.findall(r"```yaml\n(.*?)```", PAGE, flags=re.DOTALL)[0]
    nsd, *_, bind = re.findall(r"\n```\n(key.*?)```", PAGE, flags=re.DOTALL)
    texts = {"knotc": knot, "nsd-checkconf": nsd, "named-checkconf": bind}
    (tmp_path / "c").write_text(texts[checker.split()[0]])
    run(*checker.split(), cwd=tmp_path)
