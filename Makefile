# Each target installs its own prerequisites. Stamp files in .venv make later runs fast.

define HELP
make run       start a single node on this machine
make test      run the quick tests, without changing anything outside this checkout
make lint      check formatting, lint rules, types and import layers
make fmt       format the code and apply automatic lint fixes
make docs      build the documentation site in build/docs
make bench     benchmark the wheel against iroh-dns-server, Knot and etcd (SOURCE=1 uses the source)
make install   install Aspen as a systemd service (PREFIX=/usr/local)
make ci        run everything that CI runs; this needs root, and installs Debian packages

ARGS passes arguments, as in: make test ARGS="tests/dns -x"
The other targets are listed at the top of each scripts/*.mk file.
endef

SHELL := /bin/bash
ARGS ?=

.PHONY: help run test lint fmt docs bench install ci
.DEFAULT_GOAL := help

include scripts/setup.mk scripts/develop.mk scripts/tests.mk scripts/release.mk

help:
	@: $(info $(HELP))

# ASPEN_DEV_MAKE tells `aspen dev` which target started it, so that its hints can suggest make commands.
run: export ASPEN_DEV_MAKE := run
run: $(VENV)/.installed
	$(BIN)/aspen dev $(if $(findstring -data-dir,$(ARGS)),,--data-dir .aspen-run) $(ARGS)

# Tests download and compile a few clients, whose caches must stay in the checkout too.
test: export XDG_CACHE_HOME := $(CURDIR)/build/cache
test: export npm_config_cache := $(CURDIR)/build/cache/npm
test: $(VENV)/.installed-test
	$(BIN)/$(PYTEST) -m "not slow and not thorough" $(ARGS)

lint: $(VENV)/.installed-test scripts/javascript/node_modules/.installed
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/python scripts/client_types.py build/types
	$(BIN)/mypy $(foreach file,requests.py responses.py,--shadow-file aspen/client/$(file) build/types/$(file))
	$(BIN)/mypy examples/greeter/asyncio_app.py examples/greeter/wsgi_app.py
	$(BIN)/lint-imports
	$(BIN)/python scripts/javascript/lint.py

fmt: $(VENV)/.installed-test
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

# The generated site loads no resources from other hosts.
docs: $(VENV)/.installed-docs
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

bench: export PYTHONSAFEPATH := 1
bench: $(if $(SOURCE),$(VENV)/.installed-test,$(INSTALLED)/.installed)
	$(if $(SOURCE),$(BIN),$(INSTALLED)/bin)/python -m bench --json bench.json $(ARGS)

install:
	PYTHON="$(PYTHON)" deploy/install.sh install

ci:
	.ci/run
