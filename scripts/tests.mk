# The tests beyond `make test`, which tests/README.md describes.
#
#   make test-setup          install the programs that tests use; the Debian packages among them need root
#   make test-source         run the `source` tests that `make test` omits
#   make test-installed      run the tests against the wheel, including the `slow` ones, with the newest dependencies
#   make test-gate           run what is too slow for CI, with fixed seeds and pinned dependencies (STAGES=… selects stages)
#   make test-search         look for new faults, with a new seed and the newest dependencies (STAGES=…; SEED=… repeats a run)
#   make test-nightly        run the gate and then the search
#   make test-unprivileged   run the process tests as a user without privileges, with 1,024 open files (needs root)
#   make test-containers     run the image in private Docker and Kubernetes daemons, or in yours (KUBE_CONTEXT=… REPOSITORY=…)
#   make test-deb            install, upgrade and remove the Debian package, set up a cluster, and run lintian (needs root and cargo)
#   make sim                 run the Raft simulator (SEEDS=200 START=1)
#   make mutants             check that the simulator or a test catches each broken condition in the Raft core
#   make scripts             run Raft test scripts in etcd-raft's data-driven format (DIR=…)
#   make faults              inject faults into real nodes and check the clients' history (SECONDS=180); WHEEL=1 uses the wheel
#   make lost-disks          repeatedly destroy the disk of a real node (SECONDS=1800)
#   make soak                check for data loss and memory growth under faults (SECONDS=3600)
#
# The targets from test-installed to test-deb install the Debian packages that they need, if they run as root.

.PHONY: test-setup test-programs test-source test-installed test-gate test-search test-nightly
.PHONY: test-unprivileged test-containers test-deb sim mutants scripts faults lost-disks soak

test-setup: test-programs build/clients/.installed

test-programs:
	@scripts/test-programs.sh

# Run test files in parallel, longest first (see tests/conftest.py). Tests within a file keep their order.
PYTEST := python -m pytest --numprocesses auto --maxprocesses 8 --dist loadfile --no-loadscope-reorder

# Tests start hundreds of processes. Enable bytecode caching so that each one doesn't recompile every module.
test test-source test-installed test-unprivileged mutants: export PYTHONDONTWRITEBYTECODE :=

# Collecting every file would take longer than running these tests.
test-source: $(VENV)/.installed-test
	$(BIN)/$(PYTEST) --strict-skips -m "source and (slow or thorough)" $$(git grep -l mark.source -- '*/test_*.py') $(ARGS)

test-installed test-unprivileged: export PYTHONSAFEPATH := 1
test-installed: wheel test-setup $(RELEASED_LIBRARIES)
	$(INSTALLED)/bin/$(PYTEST) -m "not source" $(ARGS)

# That user can't write to the checkout, and has only a loopback interface, so everything is installed first.
test-unprivileged: scripts/javascript/node_modules/.installed
test-unprivileged: wheel test-setup $(RELEASED_LIBRARIES)
	$(INSTALLED)/bin/python -m tests.support.e2e.npm
	unshare --net sh -c 'ip link set lo up && exec "$$@"' sh $(INSTALLED)/bin/python tests/packaging/unprivileged.py \
		$(INSTALLED)/bin/$(PYTEST) -p no:cacheprovider --strict-skips -m "slow and not root and not source" $(ARGS)

test-gate test-search test-nightly: $(VENV)/.installed-test test-setup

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

test-containers: $(VENV)/.installed-test test-programs
ifeq ($(KUBE_CONTEXT)$(REPOSITORY),)
	scripts/container-programs.sh
	tests/support/containers/private-engines.sh $(CONTAINER_TESTS)
else
	@test -n "$(KUBE_CONTEXT)" -a -n "$(REPOSITORY)" || { echo "Set both KUBE_CONTEXT and REPOSITORY."; exit 2; }
	ASPEN_TEST_KUBE_CONTEXT="$(KUBE_CONTEXT)" ASPEN_TEST_REPOSITORY="$(REPOSITORY)" $(CONTAINER_TESTS)
endif

test-deb: deb $(VENV)/.installed-test
	@scripts/test-programs.sh lintian mmdebstrap
	@scripts/iroh-endpoint.sh
	$(BIN)/python -m pytest --nightly --exitfirst --verbose tests/packaging/test_deb_*.py $(ARGS)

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
