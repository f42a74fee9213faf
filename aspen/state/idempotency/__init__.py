"""Idempotency keys for requests whose commands are planned anew each time (see `aspen.http.idempotency`)."""
