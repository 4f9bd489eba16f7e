# `make help` lists the targets. Everything is installed into $(VENV), never into the system.
# A target that is not defined here is a session of noxfile.py.
#
#   make demo                      install Holdfast and run a job that survives failures
#   make test ARGS='-k planner'    ARGS is passed to the target's command
#
# Holdfast is installed as a wheel built from a clean copy of the source. A stale build/lib would ship deleted modules,
# and an editable install would hide files that are missing from the wheel.

VENV ?= .venv
# Ray has no build for Python 3.15 yet, so .python-version names 3.14.
PYTHON ?= $(shell for p in python$$(cat .python-version) python3 $$(uv python find --system 2>/dev/null); do \
	$$p -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null && echo $$p && break; done)
# Without a GPU, the smaller CPU build is enough, except for the mock GPUs:
#   make venv TORCH='torch==2.16.0 --index-url URL-OF-PYTORCH-CPU-WHEELS'
TORCH ?= torch==2.16.0
ARGS ?=

BIN := $(VENV)/bin
PACKAGES := proto ckpt runtime launcher examples benchmarks
METADATA := setup.py pyproject.toml README.md LICENSE
# Folders are prerequisites too, so that deleting a module rebuilds the wheel. `proto/.` avoids the target `proto`.
SOURCES = $(shell find $(addsuffix /.,$(PACKAGES)) -name __pycache__ -prune -o -print) $(METADATA)

# With the checkout on sys.path, ./proto would shadow the package of that name in every `python -m`.
export PYTHONSAFEPATH := 1
# An older pip would run a setup.py directly, which then cannot import the modules beside it.
export PIP_USE_PEP517 := 1
export PIP_DISABLE_PIP_VERSION_CHECK := 1
unexport PYTHONPATH PYTHONHOME

OWN := help venv package demo demo-neighbours test links clean
FORWARDED := $(filter-out $(OWN) $(VENV)/%,$(MAKECMDGOALS))
.PHONY: $(OWN) $(FORWARDED)
.DEFAULT_GOAL := help

help:  ## list the targets
	@grep -E '^[a-z-]+:.*##' $(firstword $(MAKEFILE_LIST)) | sed -E 's/:.*## /\t/' | expand -t 19
	@if test -x $(BIN)/nox; then $(BIN)/nox --list | sed -nE 's/^[-*] (\S+) ?(-> )?/\1\t/p' | expand -t 19; \
		else echo "CONTRIBUTING.md lists the other targets, and so does this command after make venv"; fi

venv: $(VENV)/.installed  ## create the virtual environment with torch, Holdfast and the development tools

package: $(VENV)/.package

demo: package  ## train on four ranks, inject failures, and compare with an uninterrupted run
	$(BIN)/holdfast demo $(ARGS)

demo-neighbours: package  ## rebuild killed stages from their neighbours, and plot the loss in loss.svg
	$(BIN)/python examples/demo_neighbours.py $(ARGS)

# Each file runs in one worker, so that its tests can share their uninterrupted reference runs. Jobs get more
# workers than cores because they spend much of their time waiting. The longest files start first (support/costs.py).
PYTEST = $(BIN)/pytest -q --dist loadfile --no-loadscope-reorder --durations 10
TESTS := tests/compatibility tests/multiprocess tests/sim tests/unit tests/property benchmarks/tests

# Every worker imports every test file, so `make test` leaves out those that have nothing for it.
ONLY_JOBS = $(shell grep -L 'mark\.smoke' tests/multiprocess/test_*.py \
	$$(grep -rlE --include='test_*.py' '^pytestmark = .*mark\.job' $(TESTS)))

# With ALL=1, the tests of test-jobs and test-project share its queue.
MAIN_TESTS = -n 2 -m 'smoke or not job' $(addprefix --ignore=,tests/unit/project $(ONLY_JOBS))

test: venv  ## run the unit, property and simulator tests, and one real job for each main guarantee
	@$(PYTEST) $(if $(ALL),-n 4,$(MAIN_TESTS)) $(TESTS) $(ARGS)

# `make try` imports the working tree, so an outdated wheel does not matter to it.
$(FORWARDED): links $(if $(filter-out try,$(FORWARDED)),venv,$(if $(wildcard $(VENV)/.installed),,venv))
	@$(BIN)/nox -s $@ -- $(ARGS)

# build/links/holdfast/runtime -> ../../../runtime: the working tree under its import name, for mypy and protoc.
links:  ## link the source folders into build/links under their import names
	@mkdir -p build/links/holdfast
	@for package in $(PACKAGES); do \
		test -L build/links/holdfast/$$package || ln -sfn ../../../$$package build/links/holdfast/$$package; done
	@ln -sf $(addprefix ../../../,$(wildcard runtime/public/*.py)) build/links/holdfast/

clean:  ## remove build outputs; keeps the virtual environment and run folders
	rm -rf build dist demo-out loss.svg .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find $(PACKAGES) tests -name __pycache__ -type d -prune -exec rm -rf {} +

# An existing environment keeps its Python. One that uv has made has no pip.
$(VENV)/.torch:
	@test -n "$(PYTHON)" -o -x $(BIN)/python || { echo "holdfast needs Python 3.14 or newer on the PATH, or: make PYTHON=/path/to/python3.14" >&2; exit 2; }
	test -x $(BIN)/python || $(PYTHON) -m venv --without-pip $(VENV)
	@test -x $(BIN)/pip || $(BIN)/python -m ensurepip --default-pip >/dev/null || uv pip install -q --python $(BIN)/python pip \
		|| { echo "$(VENV) has no pip: install uv, or Python's venv package (Debian: python3-venv)" >&2; exit 2; }
	$(BIN)/pip install -q $(TORCH)
	$(BIN)/pip install -q 'setuptools>=77'
	@touch $@

# $(call INSTALL,extras). The stamp carries the time of the copy, so a file edited while pip runs is installed next time.
INSTALL = touch $@.begun && copy=$$(mktemp -d) && trap 'rm -rf "$$copy"' EXIT \
	&& cp -R $(PACKAGES) $(METADATA) "$$copy" && find "$$copy" -name __pycache__ -prune -exec rm -rf {} + \
	&& (set -x; $(BIN)/pip install -q --no-build-isolation "holdfast$(1) @ file://$$copy") && mv $@.begun $@

# The demos need only Holdfast and its dependencies.
$(VENV)/.package: $(VENV)/.torch $(SOURCES)
	@$(call INSTALL)

$(VENV)/.installed: $(VENV)/.torch $(SOURCES)
	@$(call INSTALL,[dev])
	@touch -r $@ $(VENV)/.package
