# Further targets for everyday work.
#
#   make cluster    start a three-node cluster on this machine
#   make pages      regenerate the reference pages, type stubs and Grafana dashboard
#   make manifest   regenerate deploy/kubernetes/aspen.yaml from the Helm chart (needs helm)
#   make audit      look up the pinned dependencies in a database of known vulnerabilities

.PHONY: cluster pages manifest audit

cluster: export ASPEN_DEV_MAKE := cluster
cluster: $(VENV)/.installed
	$(BIN)/aspen dev $(if $(findstring -nodes,$(ARGS)),,--nodes 3) $(ARGS)

pages: $(VENV)/.installed-test
	$(BIN)/python scripts/pages.py
	$(BIN)/python deploy/grafana/dashboard.py

manifest:
	@mkdir -p build
	PATH="$$PATH:$(CURDIR)/build/clients/programs" scripts/manifest.sh >build/aspen.yaml
	mv build/aspen.yaml deploy/kubernetes/aspen.yaml

audit: build/audit/.installed
	build/audit/bin/python scripts/audit.py
