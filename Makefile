# One word a task; `make help` lists them. Everything goes into $(VENV), nothing into the system.
#
#   make demo                      from a fresh clone to a run that survives a kill
#   make test ARGS='-k planner'    ARGS goes to the tool behind the word
#
# Our package is installed as a wheel built from a clean copy of the source: a build/lib left from an older build
# would ship modules that are gone, and an editable install would hide a file that the wheel forgot.

VENV ?= .venv
PYTHON ?= $(shell for p in python3.11 python3; do \
	$$p -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$p && break; done)
# Without a GPU a smaller build will do:
#   make venv TORCH='torch==2.13.0 --index-url URL-OF-PYTORCH-CPU-WHEELS'
TORCH ?= torch==2.13.0
ARGS ?=

BIN := $(VENV)/bin
SOURCE := proto ckpt runtime launcher examples
PACKAGES := $(SOURCE) benchmarks
METADATA := setup.py pyproject.toml README.md LICENSE
# Folders are prerequisites too, so that a deleted module leads to a new wheel; `proto/.`, because `proto` is a word.
SOURCES = $(shell find $(addsuffix /.,$(PACKAGES)) -name __pycache__ -prune -o -print) $(METADATA)
# -I maps our folder to the path that generated code imports itself by: no sed, no sys.path.
PROTOC = $(BIN)/python -m grpc_tools.protoc -Iholdfast/proto/gen=proto \
	--python_out=$(1) --pyi_out=$(1) --grpc_python_out=$(1) \
	$(patsubst proto/%,holdfast/proto/gen/%,$(wildcard proto/*.proto))
# An environment that stands upon $(VENV).
UPON = $(BIN)/python -m venv $(1) \
	&& $(BIN)/python -c "import sys; print(*[p for p in sys.path if p.endswith('site-packages')], sep='\n')" \
		> $$(echo $(1)/lib/python3*/site-packages)/base.pth

# With the checkout on sys.path, ./proto would shadow the package of that name in every `python -m`.
export PYTHONSAFEPATH := 1
export PIP_DISABLE_PIP_VERSION_CHECK := 1
unexport PYTHONPATH PYTHONHOME

.PHONY: help venv demo demo-neighbours test try test-long interop test-interop interop-smoke check format types proto links chaos bench \
	bench-checkpoints gpu clean cluster test-cluster
.DEFAULT_GOAL := help

help:  ## list these words
	@grep -E '^[a-z-]+:.*##' $(firstword $(MAKEFILE_LIST)) | sed -E 's/:.*## /\t/' | expand -t 10

venv: $(VENV)/.installed  ## virtual environment with torch, our wheel and the tools (VENV=.venv)

demo: venv  ## train on four processes, kill some, compare with an undisturbed run
	$(BIN)/python examples/demo.py $(ARGS)

demo-neighbours: venv  ## killed stages rebuilt from their neighbours, no snapshots; loss.svg shows both curves
	$(BIN)/python examples/demo_neighbours.py $(ARGS)

# Files side by side, each in one process: jobs that wait for clocks leave the cores to what computes, and tests of one
# file share their unbroken runs. The files with jobs first, so that none of them is left over for the end.
test: venv  ## what a change can break, in minutes
	$(BIN)/pytest -q -n 4 --dist loadfile --no-loadscope-reorder --durations 10 \
		tests/compatibility tests/multiprocess tests/sim tests/unit tests/property benchmarks/tests $(ARGS)

# The sources as they are come before what is installed: nothing is built after an edit.
try: links  ## some tests in seconds, no install: make try ARGS='tests/unit/runtime/snapshot/test_double_buffer.py -k half'
	@test -e $(VENV)/.installed || $(MAKE) venv
	PYTHONPATH=$(CURDIR)/build/links $(BIN)/pytest -q $(ARGS)

# Tests that find rare bugs. Each part has two sizes: `make test-long` runs a sample of every part, and `make long-PART`
# runs one part at full size. SIZE=full or SIZE=sample overrides either. A part that fails, or exceeds its time limit,
# does not keep the others from running.
LONG := planted seeds models jobs kills checkpoints resumes hosts chaos soak goodput patience interop cluster
SIZE ?= $(if $(filter test-long,$(MAKECMDGOALS)),sample,full)
# $(call SIZED,sample,full)
SIZED = $(if $(filter sample,$(SIZE)),$(1),$(if $(filter full,$(SIZE)),$(2),$(error SIZE is sample or full)))
# $(call WITHIN,minutes of the sample,minutes at full size). SIGINT lets the part end its jobs and remove its namespaces.
WITHIN = timeout --verbose --foreground --signal INT --kill-after 2m $(call SIZED,$(1),$(2))m
PYTEST_LONG = -m pytest -q --durations 10 -o faulthandler_timeout=3600
CHAOS_TESTS = $(wildcard tests/multiprocess/test_*chaos.py)
# The files of a folder that have more to run with HOLDFAST_LONG.
GROWING = $(filter-out $(CHAOS_TESTS),$(shell grep -lE '\b(HOLDFAST_)?LONG\b' $(1)/test_*.py))

LONG_planted = $(call WITHIN,15,60) $(BIN)/python tests/planted.py $(call SIZED,--sample 4)
LONG_seeds = HOLDFAST_LONG=$(call SIZED,2,20) $(call WITHIN,20,180) $(BIN)/python $(PYTEST_LONG) -n 2 \
	tests/sim tests/property $(call SIZED,$(call GROWING,tests/unit),tests/unit)
LONG_models = HOLDFAST_LONG=1 $(call WITHIN,10,60) $(BIN)/python $(PYTEST_LONG) -n 2 $(call SIZED,--sample 4) tests/models
LONG_jobs = HOLDFAST_LONG=$(call SIZED,1,20) $(call WITHIN,25,240) $(BIN)/python $(PYTEST_LONG) \
	$(call SIZED,-n 3 --dist loadfile --sample 4) $(call GROWING,tests/multiprocess)
LONG_kills = $(call WITHIN,5,30) $(BIN)/python tests/long/campaign.py $(call SIZED,--seeds 1 --layouts 'DP=2xPP=2 ZeRO-1')
LONG_checkpoints = $(call WITHIN,4,40) $(BIN)/python tests/long/checkpoint_faults.py \
	$(call SIZED,--damage 300 --kill 60 --full 30 --hostile 200)
LONG_resumes = $(call WITHIN,4,20) $(BIN)/python tests/long/resume_matrix.py \
	$(call SIZED,--sources 'DP=2 x PP=2 ZeRO-1' --targets 'PP=3 uneven' DP=3)
LONG_hosts = $(call WITHIN,6,120) $(BIN)/python tests/long/host_losses.py $(call SIZED,--codes 2+2 --sample 4)
LONG_chaos = HOLDFAST_LONG=$(call SIZED,1,20) $(call WITHIN,15,90) $(BIN)/python $(PYTEST_LONG) $(call SIZED,-n 3) $(CHAOS_TESTS)
LONG_soak = $(call WITHIN,8,60) $(BIN)/python tests/long/soak.py $(call SIZED,--minutes 1 --layouts 2x2)
LONG_goodput = $(call WITHIN,10,20) $(BIN)/python benchmarks/recovery/goodput.py $(call SIZED,--failures 24 --speedup 16.7)
LONG_patience = $(call WITHIN,6,40) $(BIN)/python tests/long/patience.py --minutes $(call SIZED,0.5,20)
INTEROP_SAMPLE = -n 2 --dist loadfile --sample 20 \
	-k 'not (test_smoke or other_world or other_ranks or master_copy or tied_models or its_universal or holds_deepspeeds)'
LONG_interop = HOLDFAST_INTEROP=1 HOLDFAST_LONG=1 $(call WITHIN,20,120) $(VENV)/interop/bin/python $(PYTEST_LONG) \
	$(call SIZED,$(INTEROP_SAMPLE)) tests/interop
CLUSTER_SAMPLE = -k 'test_defaults or schema or scancel or only_the_shell or a_jobset or sigterm_to_the_driver'
LONG_cluster = HOLDFAST_CLUSTER=1 HOLDFAST_LONG=$(call SIZED,1,20) $(call WITHIN,15,60) $(VENV)/cluster/bin/python \
	$(PYTEST_LONG) $(call SIZED,$(CLUSTER_SAMPLE)) tests/cluster

test-long:  ## a sample of every long campaign, in about 45 minutes; SIZE=full takes hours (LONG='seeds soak')
	@failed=; summary=; begun=$$(date +%s); \
	for part in $(LONG); do \
		start=$$(date +%s); result=passed; \
		$(MAKE) --no-print-directory long-$$part SIZE=$(SIZE) || { result=FAILED; failed="$$failed long-$$part"; }; \
		line=$$(printf '%-17s %s %5d s' long-$$part $$result $$(($$(date +%s) - start))); \
		echo "$$line"; summary="$$summary\n$$line"; \
	done; \
	printf "$$summary\n%-24s %5d s\n" "total ($(SIZE))" $$(($$(date +%s) - begun)); \
	test -z "$$failed" || { echo "to run the failed parts again: make SIZE=$(SIZE)$$failed" >&2; exit 1; }

long-interop: interop
long-cluster: cluster
long-%: venv
	$(or $(LONG_$*),$(error $* is no part of test-long; there are $(patsubst LONG_%,%,$(sort $(filter LONG_%,$(.VARIABLES))))))

# An environment of its own: DeepSpeed has no place among what our users install. It builds nothing but itself here.
interop:
	$(MAKE) venv VENV=$(VENV)/interop
	DS_BUILD_OPS=0 $(VENV)/interop/bin/pip install -q --no-build-isolation 'deepspeed==0.19.8'
	$(VENV)/interop/bin/pip install -q 'transformers==5.27.1' 'accelerate==1.16.0' 'lightning==2.6.6'

test-interop: interop  ## tests against the real DeepSpeed, FSDP2 and Trainers, for some minutes (ARGS goes to pytest)
	HOLDFAST_INTEROP=1 $(VENV)/interop/bin/pytest -q tests/interop $(ARGS)

# The short half, in an environment that stands upon $(VENV): what is there already is not installed again.
interop-smoke: venv  ## each framework's own checkpoint through our format and back, two minutes (ARGS goes to pytest)
	$(call UPON,$(VENV)/smoke)
	$(VENV)/smoke/bin/pip install -q 'setuptools>=77'
	DS_BUILD_OPS=0 $(VENV)/smoke/bin/pip install -q --no-build-isolation 'deepspeed==0.19.8'
	HOLDFAST_INTEROP=1 HOLDFAST_INTEROP_QUICK=1 $(VENV)/smoke/bin/python -m pytest -q tests/interop/test_smoke.py $(ARGS)

# Slurm is unpacked from Debian's packages, not installed: no service, user or configuration appears on this machine.
CLUSTER_PIP ?= ray==2.60.0 kubernetes-validate==1.37.0 kubeflow-trainer-api==2.3.0 prometheus-client==0.26.0
cluster: venv
	$(call UPON,$(VENV)/cluster)
	$(if $(CLUSTER_PIP),$(VENV)/cluster/bin/pip install -q $(CLUSTER_PIP))
	tests/cluster/unpack_slurm.sh $(VENV)/cluster/slurm

test-cluster: cluster  ## the recipes of docs/guides/clusters.md on a real Slurm, a real Ray and as pods; as root, on Debian
	HOLDFAST_CLUSTER=1 $(VENV)/cluster/bin/python -m pytest -q -rfEsP $(or $(ARGS),tests/cluster)

check: venv  ## lint, formatting, and whether generated code is current
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	rm -rf build/generated && mkdir -p build/generated
	$(call PROTOC,build/generated)
	@diff -r -x __init__.py -x __pycache__ build/generated/holdfast/proto/gen proto/gen \
		|| { echo "proto/gen is not what proto/*.proto says: make proto" >&2; exit 1; }

format: venv  ## lint fixes and formatting, in place
	$(BIN)/ruff check --fix-only .
	$(BIN)/ruff format .

# By path: asked for by name, mypy would take our wheel in $(VENV) and name its files in errors.
types: venv links  ## mypy, strict: packages and examples
	$(BIN)/mypy $(addprefix build/links/holdfast/,$(SOURCE))

proto: venv links  ## generate proto/gen from proto/*.proto
	$(call PROTOC,build/links)

# build/links/holdfast/runtime -> ../../../runtime: the import package as type checkers and protoc want to see it.
links:  ## build/links: the four folders under their import name
	@mkdir -p build/links/holdfast
	@for package in $(PACKAGES); do \
		test -L build/links/holdfast/$$package || ln -s ../../../$$package build/links/holdfast/$$package; done
	@ln -sf $(addprefix ../../../,$(wildcard runtime/public/*.py)) build/links/holdfast/

chaos: venv  ## train while processes are killed, stopped and hung at random (ARGS: options of holdfast chaos)
	$(BIN)/holdfast chaos $(ARGS) -- $(BIN)/holdfast run --nproc-per-node 4 examples/pretrain.py --steps 300

bench: venv  ## measure (ARGS: options of holdfast bench)
	$(BIN)/holdfast bench $(ARGS)

bench-checkpoints: interop  ## measure checkpoints against DeepSpeed's tools and others (ARGS goes to the script)
	$(VENV)/interop/bin/pip install -q huggingface_hub
	$(VENV)/interop/bin/holdfast bench checkpoints $(ARGS)

gpu: venv  ## all that needs a GPU, in under ten minutes; results in benchmarks/results
	$(BIN)/python benchmarks/gpu.py

clean:  ## remove what these words made, but for the virtual environment and your runs
	rm -rf build dist demo-out loss.svg .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find $(PACKAGES) tests -name __pycache__ -type d -prune -exec rm -rf {} +

$(VENV)/.torch:
	@test -n "$(PYTHON)" || { echo "holdfast needs Python 3.11 or newer on the PATH, or: make PYTHON=/path/to/python3.11" >&2; exit 2; }
	$(PYTHON) -m venv $(VENV)
	$(BIN)/pip install -q $(TORCH)
	$(BIN)/pip install -q 'setuptools>=77'
	@touch $@

# One stamp for the wheel, its dependencies and the tools: the second call costs a stat of each source file. It is
# of the time of the copy: what is edited while pip works is newer, and not yet installed.
$(VENV)/.installed: $(VENV)/.torch $(SOURCES)
	@touch $@.begun && copy=$$(mktemp -d) && trap 'rm -rf "$$copy"' EXIT \
		&& cp -R $(PACKAGES) $(METADATA) "$$copy" && find "$$copy" -name __pycache__ -prune -exec rm -rf {} + \
		&& echo "$(BIN)/pip install holdfast[dev]" \
		&& $(BIN)/pip install -q --no-build-isolation "holdfast[dev] @ file://$$copy"
	@mv $@.begun $@
