"""Maps the status page of another process."""

from contextlib import suppress
from pathlib import Path

from aspen.state.store.status_page import StatusPage


def status_page_of(pid: int) -> StatusPage:
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # The process has closed this descriptor meanwhile.
            if "memfd:status.page" in str(link.readlink()):
                with link.open("r+b") as file:
                    return StatusPage.open(file.fileno())
    raise AssertionError(f"process {pid} has no status page")
