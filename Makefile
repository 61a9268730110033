# All commands for developers; CONTRIBUTING.md explains them. You need Debian 12 with git and make, and root for packages and
# network namespaces. The first run downloads packages with pip and apt. Later runs need no network.

# The tests start hundreds of processes. Without bytecode files, each of them would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

# pip repeats a failed download for a minute.
export PIP_RETRIES := 8

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# Only one pip at a time may change the environment.
PIP := flock $(VENV) $(BIN)/python -m pip --disable-pip-version-check --quiet
DURATION ?= 180
SECTION := @lab/setup/section.sh
CACHE := $(or $(RYKTE_CACHE),$(HOME)/.cache/rykte)
VENDOR := $(CURDIR)/app/admin/web_ui/vendor
PYTEST := $(BIN)/python -m pytest -q
# Runs several targets at once, and prints the output of each when it ends. There are three jobs per core, because the tests
# with real programs mostly wait. The targets in LAB and E2E install nothing, so `setup` must run before them.
JOBS ?= $(shell echo $$((3 * $$(nproc))))
SIDE_BY_SIDE = @$(MAKE) --no-print-directory --jobs=$(JOBS) --output-sync=target --keep-going
# Runs a list of test paths, each in its own process. With ARGS, one process runs all of them, since ARGS may select a single test.
SUITE = $(if $(ARGS),$(PYTEST) $(1) $(2) $(ARGS),$(SIDE_BY_SIDE) $(call LONGEST_FIRST,$(1:tests/app=$(APP))))
UNIT := tests/app tests/gossip tests/fuzz tests/contracts tests/project tests/chart
# tests/app runs in three processes, divided by the first letters of its folders.
APP := app-a-c app-d-h app-i-z
SIMULATION := $(wildcard tests/simulation/test_*.py)
PULLS := tests/integration/test_pull.py tests/integration/test_check.py
LAB := $(filter-out $(PULLS),$(wildcard tests/integration/test_*.py))
E2E := $(wildcard tests/e2e/test_*.py)
PROFILES := $(patsubst lab/profiles/%.toml,profile-%,$(wildcard lab/profiles/*.toml))
# The benchmarks that have no target of their own.
BENCH := gossip.cluster gossip.directory gossip.engines overhead.cold overhead.idle overhead.page \
  retention.cost retention.small_disk dataplane.several_holders
# Sorts targets. The longest ones start first, so that they don't run alone at the end.
LONGEST := tests/e2e/test_cluster.py tests/e2e/test_cluster_growth.py tests/fuzz $(APP) $(patsubst %,tests/simulation/test_%.py,pulls fleets seeing herd_rules) \
  $(patsubst %,tests/integration/test_%.py,tags faults image pull engines)
LONGEST_FIRST = $(filter $(1),$(LONGEST)) $(filter-out $(LONGEST),$(1))
# The Debian packages that the nodes of the Kubernetes cluster need, besides those of `make setup`.
CLUSTER_PACKAGES := catatonit containernetworking-plugins openssl runc
OTHER_CONTAINERDS := containerd-1.7 containerd-2.4 containerd-2.4-chunks
# The newest Python for which all dependencies have wheels.
NEWEST_PYTHON := 3.15
# Gets these programs, and runs the following command with them in its PATH.
WITH = @lab/setup/programs.sh $(1) && PATH="$(subst : ,:,$(1:%=$(CACHE)/programs/%/bin:))$$PATH"
REGISTRY ?= localhost:5000
VERSION = $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' app/__init__.py)
LOCK := $(BIN)/uv pip compile --quiet --universal --python-version 3.11 --generate-hashes --no-header

.PHONY: help root parts setup run test lint unit simulation seeds integration chart docs reference e2e faults soak image bench bench-data bench-fleet bench-herd bench-new-nodes bench-peers bench-slowdown fuzz format lock proto clean
.PHONY: $(APP) $(UNIT) $(SIMULATION) $(PULLS) $(LAB) $(E2E) $(OTHER_CONTAINERDS) newest-containerd serf-current soak-short
.PHONY: profiles $(PROFILES) demo screenshots vendor
.PHONY: unit-newest workflows version release release-check publish
.DEFAULT_GOAL := help

help: ## list these commands
	@sed -n 's/^\([a-z0-9-]*\):.*## \(.*\)/  \1\t\2/p' Makefile | expand -t 18

run: $(VENV)/.run ## start three nodes on loopback, and watch their pulls in the web UI; ARGS=--once stops after the first pull
	@$(BIN)/python -m demo.loopback $(ARGS)

demo: setup ## the same with real containerds that share one download; ARGS='--nodes 12 --port 8080'
	@$(BIN)/python -m demo.lab $(ARGS)

screenshots: setup ## take the picture of the web UI in docs/images from a real run
	@$(BIN)/python -m demo.screenshots $(ARGS)

# A target that needs root has this or `setup` as its first prerequisite, and so stops before it installs anything.
root:
ifneq ($(shell id -u),0)
	$(error `make $(MAKECMDGOALS)` needs root. These work without: make run, lint, unit, simulation and docs)
endif

setup: root $(VENV)/.test parts ## install everything that the tests need

parts: root | $(BIN)/python
	@lab/setup/parts.sh

test: root ## run lint, unit, chart, docs, workflows, and pulls with real containerds
	@$(MAKE) --no-print-directory --silent --jobs=2 setup $(VENV)/.chart $(VENV)/.docs
	$(SIDE_BY_SIDE) $(call LONGEST_FIRST,$(PULLS) chart $(UNIT:tests/app=$(APP)) lint docs workflows)

lint: $(VENV)/.test ## check style, types and imports
	$(SECTION) "lint" lab/setup/lint.sh

unit: $(VENV)/.test ## run the tests that only need Python
	$(call SUITE,$(UNIT),-m "not helm")

unit-newest: .cache/python-$(NEWEST_PYTHON)/bin/python ## run the unit tests with the newest supported Python
	@$(MAKE) --no-print-directory unit PYTHON=$< VENV=.cache/venv-$(NEWEST_PYTHON)

simulation: $(VENV)/.test ## run the tests with simulated clusters
	$(call SUITE,$(SIMULATION))

seeds: $(VENV)/.test ## run 1,000 seeds of the simulation of pulls
	$(BIN)/python -m lab.simulation.pulls --count 1000 $(ARGS)

integration: setup ## run all other tests with real containerds, a registry and Serf agents
	@lab/setup/programs.sh axe-core
	$(call SUITE,$(LAB) $(if $(ARGS),$(PULLS)))

$(UNIT) $(SIMULATION): $(VENV)/.test
	$(SECTION) "$@" $(PYTEST) -m "not helm" $@

$(APP): app-%: $(VENV)/.test
	$(SECTION) "tests/app/[$*]*" $(PYTEST) tests/app/[$*]*

$(PULLS) $(LAB) $(E2E) $(OTHER_CONTAINERDS) newest-containerd serf-current soak-short: root

$(PULLS) $(LAB):
	$(SECTION) "$@" $(PYTEST) $@

chart: setup $(VENV)/.chart ## test the Helm chart
	@lab/setup/programs.sh helm
	$(SECTION) "chart" $(PYTEST) -m helm tests/chart $(ARGS)

docs: $(VENV)/.docs ## build the docs site in build/docs/site, and check all links
	$(SECTION) "docs" $(BIN)/python -m lab.docs.site
	@$(PYTEST) tests/docs

reference: $(VENV)/.chart ## generate the reference pages and helm/README.md from the code
	$(BIN)/python -m lab.docs.options > docs/reference/options.md
	$(BIN)/python -m lab.docs.chart_readme > helm/README.md
	$(BIN)/python -m lab.docs.reference

e2e: setup ## test the chart on a Kubernetes cluster, and other versions of containerd, Serf and memberlist
	@lab/setup/parts.sh $(CLUSTER_PACKAGES)
	$(SECTION) "programs" lab/setup/programs.sh \
	  conformance containerd-1.7 containerd-2 coredns docker etcd helm helm-3.14 kubectl kubernetes-node kubernetes-server memberlist serf
	$(SIDE_BY_SIDE) $(call LONGEST_FIRST,$(OTHER_CONTAINERDS) soak-short $(E2E) $(PROFILES) serf-current)

$(E2E):
	$(SECTION) "$@" $(PYTEST) $@ $(ARGS)

profiles: setup ## test the promises on nodes with the settings of EKS, AKS, GKE, k3s and others; part of e2e
	@lab/setup/programs.sh containerd-1.7 helm
	$(SIDE_BY_SIDE) $(PROFILES)

$(PROFILES): newest-containerd
	$(SECTION) "$@" $(PYTEST) "tests/profiles/test_story.py::test_story[$(@:profile-%=%)]"

# The first build of containerd 2.4 takes minutes of CPU time, so it runs beside tests that do not need it.
containerd-2.4 containerd-2.4-chunks tests/e2e/test_chunks.py tests/e2e/test_long_download.py: newest-containerd
newest-containerd:
	$(SECTION) "$@" lab/setup/programs.sh containerd-2.4

$(OTHER_CONTAINERDS):
	$(SECTION) "pulls and faults with $@" $(PYTEST) tests/integration/test_pull.py tests/integration/test_faults.py \
	  $(if $(findstring chunks,$@),,tests/integration/test_keeping.py tests/integration/test_check.py tests/integration/test_config_path.py) \
	  $(if $(findstring chunks,$@),,tests/integration/test_parallel_pulls.py::test_replicas_of_an_image_in_download) \
	  $(if $(filter %-2.4,$@),tests/integration/test_layouts.py) \
	  --containerd $@

serf-current:
	$(SECTION) "Serf tests with the current agent" env RYKTE_TEST_SERF=$(CACHE)/programs/serf/bin/serf \
	  $(PYTEST) tests/integration/test_serf_*.py tests/integration/test_mixed_engines.py

soak-short:
	$(SECTION) "soak" $(BIN)/python -m lab.soak --minutes 2

faults: setup ## run the fault matrix: break something during each pull; ARGS selects rows, --important the main ones
	@$(BIN)/python -m lab.faults $(ARGS)
ifndef ARGS
	@lab/setup/programs.sh containerd-2.4
	@$(BIN)/python -m bench.herd coordinator-killed root-slow child-slow
	@$(BIN)/python -m bench.herd cancelled root-cut --containerd containerd-2.4-chunks
endif

soak: setup ## pull, kill and restart on five nodes for ten minutes; ARGS='--minutes 60 --seed 7'
	@$(BIN)/python -m lab.soak $(ARGS)

image: ## build the container image as dist/rykte-ARCH.tar; ARCH=arm64, IMAGE=name:tag, REFRESH=1
	@image/build.sh $(ARCH)

workflows: ## check the GitHub workflows
	$(call WITH,actionlint) $(SECTION:@%=%) "actionlint" actionlint -shellcheck= -pyflakes= .github/workflows/*.yml
	$(call WITH,zizmor) $(SECTION:@%=%) "zizmor" zizmor --quiet --offline --strict-collection .github

version: ## copy the version from app/__init__.py to the chart
	sed -i -E 's/^(version|appVersion): .*/\1: $(VERSION)/' helm/Chart.yaml

release: setup ## build all files of a release in dist/release; REGISTRY=host/path, SOURCE_URL=https://…, TAG=vX.Y.Z
	@rm -rf dist/release
	$(call WITH,helm syft) $(BIN)/python -m release.build --output=dist/release \
	  --registry="$(REGISTRY)" --url="$$SOURCE_URL" --tag="$$TAG"

release-check: setup ## build a release, publish it to a local registry, and install its chart and its wheel
	@lab/setup/parts.sh $(CLUSTER_PACKAGES)
	@lab/setup/programs.sh coredns etcd kubectl kubernetes-node kubernetes-server
	$(call WITH,cosign crane helm syft) $(SECTION:@%=%) "release" $(PYTEST) tests/release $(ARGS)

publish: ## push and sign the files of `make release`; with TAG, also create the release on GitHub
	$(call WITH,cosign crane helm) release/publish.sh dist/release
ifdef TAG
	$(call WITH,gh) gh release create "$$TAG" --verify-tag --notes-file dist/release/notes.md \
	  $(if $(findstring -,$(VERSION)),--prerelease) dist/release/*
endif

bench: setup ## repeat the measurements in docs/reference/figures.md
	@lab/setup/parts.sh $(CLUSTER_PACKAGES)
	@lab/setup/programs.sh coredns etcd helm kubectl kubernetes-node kubernetes-server
	@for script in $(BENCH); do $(SECTION:@%=%) "$$script" $(BIN)/python -m "bench.$$script" || exit 1; done
	@$(MAKE) --no-print-directory bench-data

bench-herd: setup ## measure many nodes that pull a new image at once; ARGS selects cases, all together take many hours
	@lab/setup/programs.sh containerd-2.4
	@for releases in containerd-1.6 containerd-2.4 'containerd-1.6 --containerd containerd-2.4'; do \
	  $(BIN)/python -m bench.herd --off --without --containerd $$releases $(ARGS) || exit 1; done

bench-new-nodes: setup ## let nodes join a kubeadm cluster, and measure their first pod without and with Rykte
	@lab/setup/parts.sh $(CLUSTER_PACKAGES)
	@lab/setup/programs.sh coredns etcd helm kubectl kubernetes-node kubernetes-server
	@$(BIN)/python -m bench.new_nodes

bench-fleet: $(VENV)/.plots ## simulate rollouts on up to 1,000 nodes, and plot copies and times; ARGS=--help
	@$(BIN)/python -m bench.fleet $(ARGS)

bench-slowdown: setup ## check that faults slow pulls down only as much as promised; ARGS selects cases, ARGS=--help lists them
	@lab/setup/programs.sh containerd-2.4
	@$(BIN)/python -m bench.slowdown $(ARGS)

bench-peers: setup $(VENV)/.plots ## compare Rykte with no mirror, a cache, and Spegel if SPEGEL=path is its binary; ARGS=--help
	@lab/setup/programs.sh containerd-2.4
	@$(BIN)/python -m bench.peers $(if $(SPEGEL),--spegel $(SPEGEL)) $(ARGS)

bench-data: setup ## compare the speed of downloads with Go and nginx; ARGS=--short for a quick run
	@lab/setup/parts.sh nginx-light
	@lab/setup/programs.sh gomirror
	@$(BIN)/python -m bench.dataplane $(ARGS)

fuzz: $(VENV)/.fuzz ## fuzz every decoder for DURATION=180 seconds; TARGETS="stream core" selects some
	@for target in $(or $(TARGETS),$$($(BIN)/python -m tests.fuzz.guided)); do \
	  $(SECTION:@%=%) "fuzz $$target" $(BIN)/python -m tests.fuzz.guided $$target $(DURATION) || exit 1; done

format: $(VENV)/.test ## format the code
	@$(BIN)/ruff check --fix --quiet . ; $(BIN)/ruff format .

lock: $(VENV)/.test ## write the dependencies of setup.cfg to the lock files; UPGRADE=--upgrade for the newest versions
	$(LOCK) $(UPGRADE) setup.cfg -o requirements/run.txt
	$(LOCK) $(UPGRADE) setup.cfg --extra test -o requirements/test.txt
	printf 'kubernetes-validate~=1.37.0\npyyaml~=6.0\n' | $(LOCK) $(UPGRADE) -c requirements/test.txt - -o requirements/chart.txt
	printf 'markdown-it-py~=4.0\nzensical==0.1.6\n' | $(LOCK) $(UPGRADE) -c requirements/test.txt - -o requirements/docs.txt
	echo 'setuptools>=77' | $(LOCK) $(UPGRADE) - -o requirements/build.txt
	echo 'matplotlib~=3.10' | $(LOCK) $(UPGRADE) -c requirements/test.txt - -o requirements/plots.txt
	echo 'py-rattler~=0.30.0' | $(LOCK) $(UPGRADE) - -o requirements/conda.txt
	echo 'atheris~=3.0.0' | $(LOCK) $(UPGRADE) - -o requirements/fuzz.txt

vendor: ## copy the web UI's library and font from npm, in the versions that lab/setup/programs.sh names
	@lab/setup/programs.sh lit-html inter
	rm -rf $(VENDOR) && mkdir -p $(VENDOR)/lit-html $(VENDOR)/inter
	cd $(CACHE)/programs/lit-html && cp --parents LICENSE lit-html.js directive.js directive-helpers.js directives/repeat.js $(VENDOR)/lit-html
	cd $(CACHE)/programs/inter && cp LICENSE files/inter-latin-wght-normal.woff2 $(VENDOR)/inter

proto: $(VENV)/.test ## generate the protobuf code from proto/
	@PATH="$(CURDIR)/$(BIN):$$PATH" bash proto/generate.sh

clean: ## delete the virtual environment and all caches in this directory
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache .cache/fuzz *.egg-info
	find app gossip lab tests bench demo -name __pycache__ -prune -exec rm -rf {} +

# The script also installs python3-venv on Debian.
$(BIN)/python:
	@PYTHON=$(PYTHON) lab/setup/venv.sh $(VENV)

.cache/python-%/bin/python:
	$(call WITH,micromamba) micromamba create --quiet --yes --root-prefix $(CACHE)/programs/conda \
	  --prefix $(CURDIR)/.cache/python-$* --override-channels --channel conda-forge python=$*

$(VENV)/.run: requirements/build.txt requirements/run.txt setup.cfg | $(BIN)/python
	@echo "installing what Rykte needs into $(VENV)"
	@$(PIP) install --require-hashes -r requirements/build.txt -r requirements/run.txt
	@$(PIP) install --no-deps --no-build-isolation -e .
	@touch $@

# The tests import only a small part of these packages, so pip need not compile them.
$(VENV)/.test: requirements/test.txt $(VENV)/.run
	@echo "installing what the tests need into $(VENV)"
	@$(PIP) install --no-compile --require-hashes -r requirements/test.txt
	@touch $@

# Packages that only some targets need: .chart, .docs, .plots and .fuzz. They are not part of .test, because they are large.
$(VENV)/.%: requirements/%.txt $(VENV)/.test
	@echo "installing $< into $(VENV)"
	@$(PIP) install --no-compile --require-hashes -r $<
	@touch $@
