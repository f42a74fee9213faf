"""Runs `Services.keep` in the background for a program without asyncio.

The program's own functions may block, or call the blocking client, so they must not run in the event loop.
They run one at a time in a second thread. Under gevent, that is a greenlet, like the rest of the program.
"""

from __future__ import annotations

import _thread
import asyncio
import inspect
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Self

from aspen.client.blocking import Wrapper
from aspen.client.instance_checks import Checks, HealthCheck, list_checks
from aspen.client.loop_thread import Closed, Flag

log = logging.getLogger("aspen.client.services")


class Registration:
    """An instance that is kept registered in the background. It is also a context manager that closes it.

    The blocking `Services.keep` returns this after the first attempt to register, or raises that attempt's
    error. Its `check`, `on_change` and `on_wait` are ordinary functions, and run one at a time in a thread.
    """

    def __init__(
        self,
        owner: Wrapper,
        keep: Callable[..., Coroutine[Any, Any, None]],
        check: Checks,
        on_change: Callable[[Any], object],
        on_wait: Callable[[str], object],
    ) -> None:
        self._owner = owner  # The client must outlive the registration.
        self._steps: deque[Callable[[], object]] = deque()
        self._has_steps = Flag()
        self._has_begun = Flag()
        self._has_reported = False
        call = keep(
            check=[self._in_thread(each) for each in list_checks(check)],
            on_change=partial(self._report, on_change),
            on_wait=partial(self._report, on_wait),
        )
        self._job = owner._submit(self._keep(call), on_done=self._wake_all)
        try:
            # Under gevent, a `threading.Thread` raises `KeyError` if its greenlet ends in a forked child.
            _thread.start_new_thread(self._run_steps, ())
            self._has_begun.wait()
            if not self._has_reported:
                self._job.result()
        except BaseException:
            self._job.cancel()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def wait(self) -> None:
        """Wait until the registration is closed. Raises the error that has ended it, if any."""
        if not self._job.is_inherited:
            self._job.done.wait()
            with suppress(Closed):
                self._job.result()

    def close(self) -> None:
        """Remove the instance, and then behave like `wait`. In a forked child, this does nothing."""
        self._job.cancel()
        self.wait()

    # --- in the event loop --------------------------------------------------------------------

    async def _keep(self, call: Coroutine[Any, Any, None]) -> None:
        try:
            await call
        except Exception as error:
            if self._has_reported:  # The program may never call `wait`.
                log.warning("aspen: warning: an instance is no longer kept registered: %s", error)
            raise

    def _wake_all(self) -> None:
        self._has_begun.set()
        self._has_steps.set()

    def _report(self, callback: Callable[[Any], object], argument: object) -> None:
        self._has_reported = True
        self._steps.append(partial(callback, argument))
        self._wake_all()

    def _in_thread(self, check: HealthCheck) -> HealthCheck:
        """Return a check whose function, if it has one, runs in the second thread."""
        function = check.check
        if not callable(function):
            return check
        outcome: asyncio.Future[Any] | None = None

        async def run() -> Any:
            nonlocal outcome
            # A run that has timed out is still going on. Don't queue further ones behind it.
            if outcome is None or outcome.done():
                outcome = asyncio.get_running_loop().create_future()
                self._steps.append(partial(self._run_check, function, outcome))
                self._has_steps.set()
            result, error = await asyncio.shield(outcome)
            if error is not None:
                raise error
            return await result if inspect.isawaitable(result) else result

        return replace(check, check=run)

    # --- in the second thread -----------------------------------------------------------------

    def _run_steps(self) -> None:
        while not self._job.is_inherited:
            self._has_steps.is_set = False
            if self._steps:
                try:
                    self._steps.popleft()()
                except Exception, SystemExit:  # In a greenlet, `sys.exit` would end the whole program.
                    log.exception("a callback of Services.keep has failed")
            elif self._job.done.is_set:
                return
            else:
                self._has_steps.wait()

    def _run_check(self, check: Callable[[], Any], future: asyncio.Future[Any]) -> None:
        outcome: tuple[Any, Exception | None]
        try:
            outcome = (check(), None)
        except Exception as error:
            outcome = (None, error)
        except BaseException as error:  # `gevent.Timeout` is one of these, and must not end the thread.
            outcome = (f"{type(error).__name__}: {error}", None)
        with suppress(RuntimeError):  # The client has been closed.
            future.get_loop().call_soon_threadsafe(future.set_result, outcome)
