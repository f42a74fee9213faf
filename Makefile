# Each target installs its own prerequisites. Stamp files in .venv make later runs fast.
#
#   make run             start a single node on this machine
#   make cluster         start a three-node cluster on this machine
#   make test            run the tests that have no tier marker, from source (see tests/README.md)
#   make test-all        also run those and the `slow` tests against the wheel, as CI does; fails on unexpected skips
#   make test-installed  run only the half of test-all that uses the wheel, which has the newest dependencies
#   make test-gate       run what is too slow for CI, with fixed seeds and pinned dependencies (STAGES=… selects stages)
#   make test-search     look for new faults, with a new seed and the newest dependencies (STAGES=…; SEED=… repeats a run)
#   make test-nightly    run the gate and then the search
#   make test-unprivileged   run the process tests as a user without privileges, with 1,024 open files (needs root)
#   make test-containers run the image in private Docker and Kubernetes daemons, or in yours (KUBE_CONTEXT=… REPOSITORY=…)
#   make lint            check formatting, lint rules, types and import layers
#   make audit           look up the pinned dependencies in a database of known vulnerabilities
#   make bench           benchmark the wheel against iroh-dns-server, Knot and etcd; SOURCE=1 uses the source instead
#   make sim             run the Raft simulator (SEEDS=200 START=1)
#   make mutants         mutation testing: check that the simulator or a test catches each broken condition in the Raft core
#   make faults          inject faults into real nodes and check the clients' history (SECONDS=180); WHEEL=1 uses the wheel
#   make lost-disks      repeatedly destroy the disk of a real node (SECONDS=1800)
#   make soak            soak test under fault injection; checks for data loss and memory growth (SECONDS=3600)
#   make scripts         run Raft test scripts in etcd-raft's data-driven format (DIR=…)
#   make docs            build the documentation site in build/docs; warnings are errors
#   make pages           regenerate the reference pages, type stubs and Grafana dashboard
#   make manifest        regenerate deploy/kubernetes/aspen.yaml from the Helm chart (needs helm)
#   make fmt             format the code and apply automatic lint fixes
#   make install         install Aspen as a systemd service, or stage it for a package (PREFIX=/usr/local DESTDIR=)
#   make prepare         build what `make install` would, without disturbing the installed version
#   make install-prepared    install that build, which takes seconds
#   make uninstall       remove what `make install` installed
#   make deb             build a Debian package in dist/; WHEEL_FILE=… packages a wheel that is already built
#   make test-deb        install, upgrade and remove that package, set up a cluster with it, and run lintian (needs root and cargo)
#   make release         build the source archive, wheel, Debian package and image in dist/ (PRIVATE_DOCKER=1 needs no daemon)
#   make clean           remove the virtual environment and caches, but keep the data of `run` and `cluster`

SHELL := /bin/bash
VENV := .venv
BIN := $(VENV)/bin
# Use the first Python that is recent enough and supports venv. Its real path also works for other users than this one.
PYTHON ?= $(shell for p in python3.15 python3; do $$p 2>/dev/null -c \
	'import ensurepip, os, sys; assert sys.version_info >= (3, 15); print(os.path.realpath(sys.executable))' && break; done)

ARGS ?=
RELEASED_LIBRARIES := build/released-libraries/.installed

.PHONY: run cluster test test-all test-installed wheel lint audit docs pages manifest sim mutants
.PHONY: faults lost-disks soak bench scripts fmt clean venv install uninstall deb test-deb test-containers release
.PHONY: prepare install-prepared test-gate test-search test-nightly test-unprivileged
.DEFAULT_GOAL := run

# ASPEN_DEV_MAKE tells `aspen dev` which target started it, so that its hints can suggest make commands.
run: export ASPEN_DEV_MAKE := run
run: $(VENV)/.installed
	$(BIN)/aspen dev $(if $(findstring -data-dir,$(ARGS)),,--data-dir .aspen-run) $(ARGS)

cluster: export ASPEN_DEV_MAKE := cluster
cluster: $(VENV)/.installed
	$(BIN)/aspen dev $(if $(findstring -nodes,$(ARGS)),,--nodes 3) $(ARGS)

# A separate virtual environment with the wheel, installed the way users install it. With PINNED=1, its dependencies
# have the versions in constraints.txt instead of the newest ones.
INSTALLED ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/aspen$(subst /,-,$(CURDIR))$(if $(PINNED),-pinned)
WHEEL_SOURCES := $(shell find aspen -type f -not -path '*/__pycache__/*')

# The stamp has the time at which the build began, so that a change during the build makes the wheel out of date.
$(INSTALLED)/.installed: $(WHEEL_SOURCES) pyproject.toml constraints.txt scripts/compiled_modules.py scripts/install-wheel.sh
	scripts/install-wheel.sh $(PYTHON) $(INSTALLED)
	@touch -r $(INSTALLED)/pyvenv.cfg $@

wheel: $(INSTALLED)/.installed

# Run test files in parallel, longest first (see tests/conftest.py). Tests within a file keep their order.
PYTEST := python -m pytest --numprocesses auto --maxprocesses 8 --dist loadfile --no-loadscope-reorder

# Tests start hundreds of processes. Enable bytecode caching so that each one doesn't recompile every module.
test test-installed test-unprivileged mutants: export PYTHONDONTWRITEBYTECODE :=
test: $(VENV)/.installed-test $(VENV)/.test-programs
	$(BIN)/$(PYTEST) -m "not slow" $(ARGS)

test-installed test-unprivileged: export PYTHONSAFEPATH := 1
test-installed: wheel $(VENV)/.test-programs build/clients/.installed $(RELEASED_LIBRARIES)
	$(INSTALLED)/bin/$(PYTEST) -m "not source" $(ARGS)

# That user can't write to the checkout, so everything is installed first.
test-unprivileged: scripts/javascript/node_modules/.installed
test-unprivileged: wheel $(VENV)/.test-programs build/clients/.installed $(RELEASED_LIBRARIES)
	$(INSTALLED)/bin/python tests/packaging/unprivileged.py \
		$(INSTALLED)/bin/$(PYTEST) -p no:cacheprovider --strict-skips -m "slow and not root and not source" $(ARGS)

test-all: build/clients/.installed
	$(MAKE) --keep-going test test-installed ARGS='--strict-skips $(ARGS)'

test-gate test-search test-nightly: $(VENV)/.installed-test $(VENV)/.test-programs build/clients/.installed

test-gate:
	$(BIN)/python scripts/nightly.py gate $(STAGES)

test-search:
	$(BIN)/python scripts/nightly.py search $(STAGES) $(if $(SEED),--seed $(SEED))

test-nightly:
	$(BIN)/python scripts/nightly.py both $(if $(SEED),--seed $(SEED))

# Only make's command line can select an existing cluster. A variable in the environment doesn't.
KUBE_CONTEXT :=
REPOSITORY :=
CONTAINER_TESTS = $(BIN)/python -m pytest --nightly --verbose --numprocesses 2 --dist loadfile tests/containers $(ARGS)

test-containers: $(VENV)/.installed-test $(VENV)/.test-programs
ifeq ($(KUBE_CONTEXT)$(REPOSITORY),)
	scripts/container-programs.sh
	tests/support/containers/private-engines.sh $(CONTAINER_TESTS)
else
	@test -n "$(KUBE_CONTEXT)" -a -n "$(REPOSITORY)" || { echo "Set both KUBE_CONTEXT and REPOSITORY."; exit 2; }
	ASPEN_TEST_KUBE_CONTEXT="$(KUBE_CONTEXT)" ASPEN_TEST_REPOSITORY="$(REPOSITORY)" $(CONTAINER_TESTS)
endif

lint: $(VENV)/.installed-test scripts/javascript/node_modules/.installed
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/python scripts/client_types.py build/types
	$(BIN)/mypy $(foreach file,requests.py responses.py,--shadow-file aspen/client/$(file) build/types/$(file))
	$(BIN)/mypy examples/greeter/asyncio_app.py examples/greeter/wsgi_app.py
	$(BIN)/lint-imports
	$(BIN)/python scripts/javascript/lint.py

audit: build/audit/.installed
	build/audit/bin/python scripts/audit.py

fmt: $(VENV)/.installed-test
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

# The generated site loads no resources from other hosts.
docs: $(VENV)/.installed-docs
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

pages: $(VENV)/.installed-test
	$(BIN)/python scripts/pages.py
	$(BIN)/python deploy/grafana/dashboard.py

manifest:
	@mkdir -p build
	PATH="$$PATH:$(CURDIR)/build/clients/programs" scripts/manifest.sh >build/aspen.yaml
	mv build/aspen.yaml deploy/kubernetes/aspen.yaml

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

lost-disks: SECONDS := 1800
lost-disks: $(VENV)/.installed-test
	$(BIN)/python tests/faults/lost_disks.py --seconds $(SECONDS) $(ARGS)

soak: SECONDS := 3600
soak: $(VENV)/.installed-test
	$(BIN)/python tests/soak/run.py --seconds $(SECONDS) $(ARGS)

scripts: $(VENV)/.installed-test
	@test -n "$(DIR)" || { echo "make scripts DIR=<folder of scripts>"; exit 2; }
	$(BIN)/python tests/raft/run_scripts.py $(ARGS) $(DIR)

clean:
	rm -rf $(VENV) build dist scripts/javascript/node_modules
	rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +

venv: $(VENV)/.installed

# See docs/how-to/install.md. These variables are documented at the top of deploy/install.sh.
export DESTDIR PREFIX UNITDIR SYSUSERSDIR TMPFILESDIR
install prepare install-prepared:
	PYTHON="$(PYTHON)" deploy/install.sh $@

uninstall:
	deploy/install.sh uninstall

deb:
	@deploy/debian/build.sh

test-deb: deb $(VENV)/.installed-test
	@scripts/test-programs.sh lintian mmdebstrap
	@scripts/iroh-endpoint.sh
	$(BIN)/python -m pytest --nightly --exitfirst --verbose tests/packaging/test_deb_*.py $(ARGS)

release:
	@PYTHON="$(PYTHON)" scripts/release.sh

$(VENV)/bin/pip:
	@test -n "$(PYTHON)" || { echo "Aspen needs Python 3.15 or newer with venv. If it is not on the PATH, set PYTHON=…"; exit 1; }
	@echo "Creating a virtual environment in $(VENV)."
	@$(PYTHON) -m venv $(VENV) || { rm -rf $(VENV); exit 1; }

INSTALL := scripts/install-packages.sh $(VENV)
NEEDED := pyproject.toml constraints.txt scripts/install-packages.sh

$(VENV)/.installed: $(NEEDED) | $(VENV)/bin/pip
	@echo "Installing the Python packages that Aspen needs; this can take a minute."
	@$(INSTALL) --editable '.[notifications]'
	@touch $@

$(VENV)/.installed-docs: $(NEEDED) | $(VENV)/bin/pip
	@echo "Installing the documentation tools."
	@$(INSTALL) --editable '.[docs,notifications]'
	@touch $@ $(VENV)/.installed

$(VENV)/.installed-test: $(NEEDED) | $(VENV)/bin/pip $(RELEASED_LIBRARIES)
	@echo "Installing the Python packages that tests need; this can take two minutes."
	@$(INSTALL) --editable '.[test]'
	@touch $@ $(VENV)/.installed

$(RELEASED_LIBRARIES): tests/released/libraries.txt | $(VENV)/bin/pip
	@rm -rf $(@D)
	@CONSTRAINTS=$< scripts/install-packages.sh $(VENV) --no-deps --target $(@D) --requirement $<
	@touch $@

build/clients/.installed: tests/clients.txt scripts/test-clients.sh | $(VENV)/bin/pip
	@echo "Installing certbot, octoDNS, Ansible and dnsviz, which tests run as clients."
	@scripts/test-clients.sh $(VENV) $(@D)
	@touch $@

build/audit/.installed: | $(VENV)/bin/pip
	@echo "Installing pip-audit."
	@$(BIN)/python -m venv --clear $(@D)
	@PIP_CONSTRAINT= $(@D)/bin/pip install --quiet --disable-pip-version-check pip-audit
	@touch $@

scripts/javascript/node_modules/.installed: scripts/javascript/package.json
	@command -v npm >/dev/null || { echo "Linting JavaScript needs Node.js 26 or newer, with npm."; exit 1; }
	@echo "Installing ESLint and TypeScript."
	@npm install --prefix scripts/javascript --loglevel error --no-audit --no-fund --no-package-lock --ignore-scripts
	@touch $@

$(VENV)/.test-programs: scripts/test-programs.sh | $(VENV)/bin/pip
	@scripts/test-programs.sh
	@touch $@
