# Every target makes what it needs first; a second run is quick (stamp files in .venv).
#
#   make run       one node on this machine
#   make cluster   three of them
#   make test      the tests for every change: all but those marked `long`
#   make test-quick  those of them that take least
#   make test-installed  the long tests and others, with what users install: the wheel, with the newest dependencies
#   make lint      formatting, lint, types, layers
#   make lowest    three nodes with the lowest versions that pyproject.toml allows; needs python3.11
#   make bench     figures of the same wheel, beside iroh-dns-server, Knot and etcd; SOURCE=1 measures the source
#   make sim       SEEDS=200 START=1: run the Raft simulator
#   make mutants   take each condition of the Raft core away in turn, and have the simulator or a test find it
#   make faults    SECONDS=180: inject faults into real nodes and check what clients saw; WHEEL=1 runs the installed wheel
#   make soak      SECONDS=3600: load a cluster that is upset all the while; what is lost, what grows
#   make scripts   DIR=…: run Raft scripts in etcd-raft's data-driven form
#   make docs      the documentation as a site, in build/docs; warnings are errors
#   make pages     write the pages that are made from the code
#   make fmt       format and fix what can be fixed
#   make install   PREFIX=/usr/local DESTDIR=: for systemd, on this machine or into a package; make uninstall
#   make clean     remove the environment and caches (the data of run and cluster stays)

SHELL := /bin/bash
VENV := .venv
BIN := $(VENV)/bin
# The first Python that is new enough and can make environments: the distribution's before others, which are often built
# without optimisations and then answer a fifth more slowly.
PYTHON ?= $(shell for p in /usr/bin/python3 python3 python3.13 python3.12 python3.11; do \
	$$p -c 'import sys, ensurepip; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && { echo $$p; break; }; done)

ARGS ?=

.PHONY: run cluster test test-quick test-installed wheel lint lowest docs pages sim mutants faults soak bench scripts fmt clean venv install uninstall
.DEFAULT_GOAL := run

# By ASPEN_DEV_MAKE, `aspen dev` knows what was typed, and says what to type instead.
run: export ASPEN_DEV_MAKE := run
run: $(VENV)/.installed
	$(BIN)/aspen dev --data-dir .aspen-run $(ARGS)

cluster: export ASPEN_DEV_MAKE := cluster
cluster: $(VENV)/.installed
	$(BIN)/aspen dev --nodes 3 $(ARGS)

# The wheel that users install, as they install it.
INSTALLED ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/aspen$(subst /,-,$(CURDIR))

$(INSTALLED)/.installed: $(shell find aspen -name '*.py') pyproject.toml constraints.txt scripts/compiled_modules.py scripts/install-wheel.sh
	scripts/install-wheel.sh $(PYTHON) $(INSTALLED)
	@touch $@

wheel: $(INSTALLED)/.installed

# Files side by side, each file's tests in their order, the longest first (tests/conftest.py).
PYTEST := python -m pytest --numprocesses auto --maxprocesses 8 --dist loadfile --no-loadscope-reorder

# Hundreds of nodes and commands are started: without compiled modules each would compile all of them again.
test test-quick test-installed mutants lowest: export PYTHONDONTWRITEBYTECODE :=
test: $(VENV)/.installed-test $(VENV)/.test-programs
	$(BIN)/$(PYTEST) -m "not long" $(ARGS)

test-quick: $(VENV)/.installed-test
	$(BIN)/$(PYTEST) -m "not long" --quick $(ARGS)

test-installed: export PYTHONSAFEPATH := 1
test-installed: wheel $(VENV)/.test-programs build/clients/.installed
	$(INSTALLED)/bin/$(PYTEST) -m "long or installed" --loop asyncio $(ARGS)

lint: $(VENV)/.installed-test
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

LOWEST := build/lowest
lowest: $(LOWEST)/.installed
	PYTHONPATH=. $(LOWEST)/bin/python -m pytest --override-ini addopts=--import-mode=importlib \
		--override-ini filterwarnings=default --disable-warnings tests/cli/test_logs.py tests/e2e/test_tls.py

fmt: $(VENV)/.installed-test
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

# `.installed-docs` has mkdocs beside the rest; what it makes fetches nothing from other hosts.
docs: $(VENV)/.installed-docs
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

pages: $(VENV)/.installed-test
	$(BIN)/python scripts/pages.py
	$(BIN)/python deploy/grafana/dashboard.py

bench: export PYTHONSAFEPATH := 1
bench: $(if $(SOURCE),$(VENV)/.installed-test,$(INSTALLED)/.installed)
	$(if $(SOURCE),$(BIN),$(INSTALLED)/bin)/python -m bench --json bench.json $(ARGS)

SEEDS ?= 200
START ?= 1

sim: $(VENV)/.installed-test
	$(BIN)/python tests/sim/run.py --seeds $(SEEDS) --start $(START) $(ARGS)

mutants: $(VENV)/.installed-test
	$(BIN)/python tests/sim/mutants.py $(ARGS)

SECONDS ?= 180

faults: export PYTHONSAFEPATH := 1
faults: export PYTHONDONTWRITEBYTECODE :=
faults: $(if $(WHEEL),$(INSTALLED)/.installed,$(VENV)/.installed-test)
	$(if $(WHEEL),$(INSTALLED)/bin,$(BIN))/python tests/faults/run.py --seconds $(SECONDS) $(ARGS)

soak: SECONDS := 3600
soak: $(VENV)/.installed-test
	$(BIN)/python tests/soak/run.py --seconds $(SECONDS) $(ARGS)

scripts: $(VENV)/.installed-test
	@test -n "$(DIR)" || { echo "make scripts DIR=<folder of scripts>"; exit 2; }
	$(BIN)/python tests/raft/run_scripts.py $(ARGS) $(DIR)

clean:
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +

venv: $(VENV)/.installed

# On this machine, for systemd: docs/how-to/install.md, and the settings at the head of the script.
export DESTDIR PREFIX UNITDIR SYSUSERSDIR TMPFILESDIR
install:
	PYTHON="$(PYTHON)" deploy/install.sh install

uninstall:
	deploy/install.sh uninstall

$(VENV)/bin/pip:
	@test -n "$(PYTHON)" || { echo "Aspen needs Python 3.11 or newer with venv (on Debian: apt-get install python3-venv), or set PYTHON=…"; exit 1; }
	@echo "Making a Python environment in $(VENV)."
	@$(PYTHON) -m venv $(VENV) || { echo "On Debian: apt-get install python3-venv"; rm -rf $(VENV); exit 1; }

$(LOWEST)/.installed: constraints-lowest.txt
	python3.11 -m venv --clear $(LOWEST)
	PIP_CONSTRAINT= $(LOWEST)/bin/pip install --quiet --no-compile --no-deps --only-binary :all: --requirement $<
	@touch $@

INSTALL := scripts/install-packages.sh $(VENV)
NEEDED := pyproject.toml constraints.txt scripts/install-packages.sh

$(VENV)/.installed: $(NEEDED) | $(VENV)/bin/pip
	@echo "Installing the Python packages that Aspen needs; this can take a minute."
	@$(INSTALL) --editable .
	@touch $@

$(VENV)/.installed-docs: $(NEEDED) | $(VENV)/bin/pip
	@echo "Installing what makes the documentation."
	@$(INSTALL) --editable '.[docs]'
	@touch $@ $(VENV)/.installed

$(VENV)/.installed-test: $(NEEDED) | $(VENV)/bin/pip
	@echo "Installing the Python packages that tests need; this can take two minutes."
	@$(INSTALL) --editable '.[test]'
	@touch $@ $(VENV)/.installed

build/clients/.installed: tests/clients.txt scripts/test-clients.sh | $(VENV)/bin/pip
	@echo "Installing certbot, octoDNS, Ansible and dnsviz, which tests run as clients."
	@scripts/test-clients.sh $(VENV) $(@D)
	@touch $@

$(VENV)/.test-programs: scripts/test-programs.sh | $(VENV)/bin/pip
	@scripts/test-programs.sh
	@touch $@
