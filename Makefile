# `make help` lists the targets. Everything is installed into $(VENV), never into the system.
# noxfile.py builds the further test environments, and defines the long campaigns.
#
#   make demo                      install Holdfast and run a job that survives failures
#   make test ARGS='-k planner'    ARGS is passed to the target's command
#
# Holdfast is installed as a wheel built from a clean copy of the source. A stale build/lib would ship deleted modules,
# and an editable install would hide files that are missing from the wheel.

VENV ?= .venv
PYTHON ?= $(shell for p in python3.11 python3 $$(uv python find --system '>=3.11' 2>/dev/null); do \
	$$p -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$p && break; done)
# Without a GPU, the smaller CPU build is enough:
#   make venv TORCH='torch==2.13.0 --index-url URL-OF-PYTORCH-CPU-WHEELS'
TORCH ?= torch==2.13.0
ARGS ?=

BIN := $(VENV)/bin
SOURCE := proto ckpt runtime launcher examples
PACKAGES := $(SOURCE) benchmarks
METADATA := setup.py pyproject.toml README.md LICENSE
# Folders are prerequisites too, so that deleting a module rebuilds the wheel. `proto/.` avoids the target `proto`.
SOURCES = $(shell find $(addsuffix /.,$(PACKAGES)) -name __pycache__ -prune -o -print) $(METADATA)
# -I maps proto/ to the import path that the generated code must use.
PROTOC = PYTHONPATH=$(VENV)/protoc $(BIN)/python -m grpc_tools.protoc -Iholdfast/proto/gen=proto \
	--python_out=$(1) --pyi_out=$(1) --grpc_python_out=$(1) \
	$(patsubst proto/%,holdfast/proto/gen/%,$(wildcard proto/*.proto))
NOX = $(BIN)/nox

# With the checkout on sys.path, ./proto would shadow the package of that name in every `python -m`.
export PYTHONSAFEPATH := 1
# An older pip would run a setup.py directly, which then cannot import the modules beside it.
export PIP_USE_PEP517 := 1
export PIP_DISABLE_PIP_VERSION_CHECK := 1
unexport PYTHONPATH PYTHONHOME

.PHONY: $(shell sed -nE 's/^([a-z-]+):.*/\1/p' $(firstword $(MAKEFILE_LIST)))
.DEFAULT_GOAL := help

help:  ## list the targets
	@grep -E '^[a-z-]+:.*##' $(firstword $(MAKEFILE_LIST)) | sed -E 's/:.*## /\t/' | expand -t 19

venv: $(VENV)/.installed  ## create the virtual environment with torch, Holdfast and the development tools

package: $(VENV)/.package

demo: package  ## train on four ranks, inject failures, and compare with an uninterrupted run
	$(BIN)/holdfast demo $(ARGS)

demo-neighbours: package  ## rebuild killed stages from their neighbours, and plot the loss in loss.svg
	$(BIN)/python examples/demo_neighbours.py $(ARGS)

# Each file runs in one worker, so that its tests can share their uninterrupted reference runs. Jobs get more
# workers than cores because they spend much of their time waiting. The longest files start first (support/costs.py).
PYTEST_OPTIONS := -q --dist loadfile --no-loadscope-reorder --durations 10
PYTEST = $(BIN)/pytest $(PYTEST_OPTIONS)
TESTS := tests/compatibility tests/multiprocess tests/sim tests/unit tests/property benchmarks/tests

# Every worker imports every test file, so `make test` leaves out those that have nothing for it.
ONLY_JOBS = $(shell grep -L 'mark\.smoke' tests/multiprocess/test_*.py \
	$$(grep -rlE --include='test_*.py' '^pytestmark = .*mark\.job' $(TESTS)))

# With ALL=1, the tests of test-jobs and test-project share its queue.
MAIN_TESTS = -n 2 -m 'smoke or not job' $(addprefix --ignore=,tests/unit/project $(ONLY_JOBS))

test: venv  ## run the unit, property and simulator tests, and one real job for each main guarantee
	@$(PYTEST) $(if $(ALL),-n 4,$(MAIN_TESTS)) $(TESTS) $(ARGS)

test-project: venv  ## check the repository's own rules: conventions, dependencies, documentation and CI
	$(BIN)/pytest -q tests/unit/project $(ARGS)

test-jobs: venv  ## run the remaining tests that start processes or train several ranks, except the long ones
	$(PYTEST) -n 4 -m 'job and not smoke' $(TESTS) $(ARGS)

ON_MOCK_GPUS = env PYTHONPATH=$(CURDIR)/tests $(VENV)/cuda/bin/python -m support.cuda_mock $(VENV)/cuda/bin/python

test-cuda: mock-gpus  ## run the device code on torch's CUDA build, over mocks of CUDA and NCCL; needs g++ and 6 GB
	$(ON_MOCK_GPUS) -m pytest $(PYTEST_OPTIONS) -n 4 tests/gpu $(ARGS)

mock-gpus: venv $(VENV)/cuda/.ready
	$(ON_MOCK_GPUS) -c 'import torch'

$(VENV)/cuda/.ready: noxfile.py | $(VENV)/.installed
	$(NOX) -s cuda && touch $@

docs: venv links  ## build the manual into build/site; a broken link is an error
	PYTHONPATH=$(CURDIR)/build/links $(BIN)/mkdocs build --strict --quiet

# Imports the working tree instead of the installed wheel, so nothing is rebuilt after an edit.
try: links  ## run selected tests without reinstalling: make try ARGS=tests/unit/proto
	@test -e $(VENV)/.installed || $(MAKE) venv
	PYTHONPATH=$(CURDIR)/build/links $(BIN)/pytest -q $(ARGS)

# `make test-long` runs a sample of every part, and `make long-PART` one part at full size. SIZE overrides either.
test-long: venv  ## run a sample of every long campaign; SIZE=full takes hours; LONG='seeds soak' selects parts
	SIZE=$(or $(SIZE),sample) $(NOX) $(if $(LONG),-s $(addprefix long-,$(LONG)),-t long)

long-% versions-% program-%: venv
	$(NOX) -s $@ -- $(ARGS)

interop cluster: venv
	$(NOX) -s $@

stacks: interop  ## run each training stack with a kill, and write the table in docs/guides/frameworks.md (ARGS: -k NAME)
	HOLDFAST_LONG=1 HOLDFAST_UPDATE_TABLE=1 $(VENV)/interop/bin/pytest -q tests/interop/test_stacks.py $(ARGS)

test-interop: venv  ## test against real DeepSpeed, FSDP2, transformers, Accelerate and Lightning
	$(NOX) -s $@ -- $(ARGS)

interop-smoke: venv  ## train with each framework through a kill, and convert checkpoints to the universal format and back
	$(NOX) -s smoke -- $(ARGS)

smoke-environment: venv
	$(NOX) -s smoke --install-only

programs: venv  ## fine-tune SmolLM2 with the commands of TRL, LLaMA-Factory and ms-swift, with and without a kill
	$(NOX) -s $(addprefix program-,$(or $(PROGRAMS),trl llama swift)) -- $(ARGS)

test-llama-factory: venv  ## the same with LLaMA-Factory only
	$(NOX) -s program-llama -- $(ARGS)

test-versions: venv  ## run the smoke jobs on the oldest and newest versions; needs micromamba
	$(NOX) -s $(addprefix versions-,$(or $(ENDS),oldest newest)) -- $(ARGS)

test-latest: venv  ## test checkpoints against the newest DeepSpeed, torchtitan, transformers and PEFT, without pins
	$(NOX) -s latest -- $(ARGS)

test-torchtitan: venv  ## run unmodified torchtitan on the mock GPUs, through a drill, a kill and a lost host
	$(NOX) -s titan -- $(ARGS)

titan-smoke: venv  ## stop and continue one torchtitan job on the mock GPUs
	$(NOX) -s titan -- -k test_titan_resume $(ARGS)

titan-environment: venv
	$(NOX) -s titan --install-only

test-cluster: cluster  ## test the Slurm, Ray and Kubernetes recipes; needs micromamba, and root on Debian
	HOLDFAST_CLUSTER=1 unshare --net --uts sh -ec 'ip link set lo up; hostname localhost; exec "$$@"' sh \
		$(VENV)/cluster/bin/python -m pytest -q -rfEsP $(or $(ARGS),tests/cluster)

check: venv $(VENV)/protoc  ## check lint, formatting and generated code
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	rm -rf build/generated && mkdir -p build/generated
	$(call PROTOC,build/generated)
	@diff -r -x __init__.py -x __pycache__ build/generated/holdfast/proto/gen proto/gen \
		|| { echo "proto/gen is out of date: run make proto" >&2; exit 1; }

format: venv  ## apply lint fixes and formatting
	$(BIN)/ruff check --fix-only .
	$(BIN)/ruff format .

# Packages are given by path. Given by name, mypy would check the installed wheel instead.
types: venv links  ## type-check the packages and examples with mypy, and check the import rules
	PYTHONPATH=$(CURDIR)/build/links $(BIN)/lint-imports --no-cache
	$(BIN)/mypy $(addprefix build/links/holdfast/,$(SOURCE))

proto: venv links $(VENV)/protoc  ## generate proto/gen from proto/*.proto
	$(call PROTOC,build/links)

# Generated code needs a protobuf at least as new as its compiler, so that is the oldest supported one.
$(VENV)/protoc: | $(VENV)/.torch
	$(BIN)/pip install -q --no-deps --target $@ 'grpcio-tools==1.62.3'

# build/links/holdfast/runtime -> ../../../runtime: the working tree under its import name, for mypy and protoc.
links:  ## link the source folders into build/links under their import names
	@mkdir -p build/links/holdfast
	@for package in $(PACKAGES); do \
		test -L build/links/holdfast/$$package || ln -s ../../../$$package build/links/holdfast/$$package; done
	@ln -sf $(addprefix ../../../,$(wildcard runtime/public/*.py)) build/links/holdfast/

chaos: venv  ## train while processes are killed, stopped and hung at random (ARGS: options of holdfast chaos)
	$(BIN)/holdfast chaos $(ARGS) -- $(BIN)/holdfast run --nproc-per-node 4 examples/pretrain.py --steps 300

bench: venv  ## run a benchmark (ARGS: options of holdfast bench)
	$(BIN)/holdfast bench $(ARGS)

bench-checkpoints: interop  ## benchmark checkpoint operations against DeepSpeed's tools and others
	$(VENV)/interop/bin/pip install -q huggingface_hub
	$(VENV)/interop/bin/holdfast bench checkpoints $(ARGS)

gpu: venv  ## run the tests and measurements that need a GPU
	$(BIN)/holdfast bench gpu

clean:  ## remove build outputs; keeps the virtual environment and run folders
	rm -rf build dist demo-out loss.svg .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find $(PACKAGES) tests -name __pycache__ -type d -prune -exec rm -rf {} +

# An existing environment keeps its Python. One that uv has made has no pip.
$(VENV)/.torch:
	@test -n "$(PYTHON)" -o -x $(BIN)/python || { echo "holdfast needs Python 3.11 or newer on the PATH, or: make PYTHON=/path/to/python3.11" >&2; exit 2; }
	test -x $(BIN)/python || $(PYTHON) -m venv --without-pip $(VENV)
	@test -x $(BIN)/pip || $(BIN)/python -m ensurepip --default-pip >/dev/null || uv pip install -q --python $(BIN)/python pip \
		|| { echo "$(VENV) has no pip: install uv, or Python's venv package (Debian: python3-venv)" >&2; exit 2; }
	$(BIN)/pip install -q $(TORCH)
	$(BIN)/pip install -q 'setuptools>=77'
	@touch $@

# $(call INSTALL,extras). The stamp carries the time of the copy, so a file edited while pip runs is installed next time.
INSTALL = touch $@.begun && copy=$$(mktemp -d) && trap 'rm -rf "$$copy"' EXIT \
	&& cp -R $(PACKAGES) $(METADATA) "$$copy" && find "$$copy" -name __pycache__ -prune -exec rm -rf {} + \
	&& echo "$(BIN)/pip install holdfast$(1)" \
	&& $(BIN)/pip install -q --no-build-isolation "holdfast$(1) @ file://$$copy" && mv $@.begun $@

# The demos need only Holdfast and its dependencies.
$(VENV)/.package: $(VENV)/.torch $(SOURCES)
	@$(call INSTALL)

$(VENV)/.installed: $(VENV)/.torch $(SOURCES)
	@$(call INSTALL,[dev])
	@touch -r $@ $(VENV)/.package
