# The environments that the other targets need.
#
#   make venv     install Aspen and its dependencies in .venv
#   make wheel    compile the wheel, and install it outside the checkout; WHEEL_FILE=… installs one that is already built
#   make clean    remove the virtual environment and caches, but keep the data of `run` and `cluster`

.PHONY: venv wheel clean

VENV := .venv
BIN := $(VENV)/bin
# Use the first Python that is recent enough and supports venv. Its real path also works for other users than this one.
PYTHON ?= $(shell for p in python3.15 python3; do $$p 2>/dev/null -c \
	'import ensurepip, os, sys; assert sys.version_info >= (3, 15); print(os.path.realpath(sys.executable))' && break; done)
RELEASED_LIBRARIES := build/released-libraries/.installed

venv: $(VENV)/.installed

# A separate virtual environment with the wheel, installed the way users install it. With PINNED=1, its dependencies
# have the versions in constraints.txt instead of the newest ones.
INSTALLED ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/aspen$(subst /,-,$(CURDIR))$(if $(PINNED),-pinned)
WHEEL_SOURCES := $(shell find aspen -type f -not -path '*/__pycache__/*')

# The stamp has the time at which the build began, so that a change during the build makes the wheel out of date.
$(INSTALLED)/.installed: $(WHEEL_SOURCES) pyproject.toml constraints.txt scripts/compiled_modules.py scripts/install-wheel.sh
	scripts/install-wheel.sh $(PYTHON) $(INSTALLED)
	@touch -r $(INSTALLED)/pyvenv.cfg $@

wheel: $(INSTALLED)/.installed

ifdef WHEEL_FILE
.PHONY: $(INSTALLED)/.installed
endif

clean:
	rm -rf $(VENV) build dist scripts/javascript/node_modules
	rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +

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
