# `make help` lists the targets. Everything is installed into $(VENV), never into the system.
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
# Creates a virtual environment that also sees the packages of $(VENV).
UPON = $(BIN)/python -m venv $(1) \
	&& $(BIN)/python -c "import sys; print(*[p for p in sys.path if p.endswith('site-packages')], sep='\n')" \
		> $$(echo $(1)/lib/python3*/site-packages)/base.pth

# With the checkout on sys.path, ./proto would shadow the package of that name in every `python -m`.
export PYTHONSAFEPATH := 1
# An older pip would run a setup.py directly, which then cannot import the modules beside it.
export PIP_USE_PEP517 := 1
export PIP_DISABLE_PIP_VERSION_CHECK := 1
unexport PYTHONPATH PYTHONHOME

.PHONY: help venv demo demo-neighbours test test-project test-jobs test-cuda mock-gpus try docs test-long interop test-interop interop-smoke stacks check format types proto links chaos bench \
	bench-checkpoints gpu test-versions test-latest clean cluster test-cluster
.DEFAULT_GOAL := help

help:  ## list the targets
	@grep -E '^[a-z-]+:.*##' $(firstword $(MAKEFILE_LIST)) | sed -E 's/:.*## /\t/' | expand -t 19

venv: $(VENV)/.installed  ## create the virtual environment with torch, Holdfast and the development tools

demo: $(VENV)/.package  ## train on four ranks, inject failures, and compare with an uninterrupted run
	$(BIN)/holdfast demo $(ARGS)

demo-neighbours: $(VENV)/.package  ## rebuild killed stages from their neighbours, and plot the loss in loss.svg
	$(BIN)/python examples/demo_neighbours.py $(ARGS)

# Each file runs in one worker, so that its tests can share their uninterrupted reference runs. test-jobs has more
# workers than cores because jobs spend much of their time waiting. The slow folders come first, so that all end together.
PYTEST_OPTIONS := -q --dist loadfile --no-loadscope-reorder --durations 10
PYTEST = $(BIN)/pytest $(PYTEST_OPTIONS)
TESTS := tests/compatibility tests/multiprocess tests/sim tests/unit tests/property benchmarks/tests

# Every worker imports every test file, so `make test` leaves out those that have nothing for it.
ONLY_JOBS = $(shell grep -L 'mark\.smoke' tests/multiprocess/test_*.py \
	$$(grep -rlE --include='test_*.py' '^pytestmark = .*mark\.job' $(TESTS)))

test: venv  ## run the unit, property and simulator tests, and one real job for each main guarantee
	@$(PYTEST) -n 2 -m 'smoke or not job' $(addprefix --ignore=,tests/unit/project $(ONLY_JOBS)) $(TESTS) $(ARGS)

test-project: venv  ## check the repository's own rules: conventions, dependencies, documentation and CI
	$(BIN)/pytest -q tests/unit/project $(ARGS)

test-jobs: venv  ## run the remaining tests that start processes or train several ranks, except the long ones
	$(PYTEST) -n 4 -m 'job and not smoke' $(TESTS) $(ARGS)

ON_MOCK_GPUS = env PYTHONPATH=$(CURDIR)/tests $(VENV)/cuda/bin/python -m support.cuda_mock $(VENV)/cuda/bin/python
# The longest files start first.
LONGEST := $(wildcard tests/gpu/test_hung_gpus.py tests/gpu/test_jobs.py tests/gpu/test_*_on_devices.py)
GPU_TESTS := $(LONGEST) $(filter-out $(LONGEST),$(wildcard tests/gpu/test_*.py))

test-cuda: mock-gpus  ## run the device code on torch's CUDA build, over mocks of CUDA and NCCL; needs g++ and 6 GB
	$(ON_MOCK_GPUS) -m pytest $(PYTEST_OPTIONS) -n 4 $(GPU_TESTS) $(ARGS)

mock-gpus: venv $(VENV)/cuda/.ready
	$(ON_MOCK_GPUS) -c 'import torch'

$(VENV)/cuda/.ready: | $(VENV)/.installed
	$(call UPON,$(@D))
	$(@D)/bin/pip install -q 'setuptools>=77' 'torch==2.14.1' nvidia-ml-py
	DS_BUILD_OPS=0 $(@D)/bin/pip install -q --no-build-isolation 'deepspeed==0.19.8'
	@touch $@

docs: venv links  ## build the manual into build/site; a broken link is an error
	PYTHONPATH=$(CURDIR)/build/links $(BIN)/mkdocs build --strict --quiet

# Imports the working tree instead of the installed wheel, so nothing is rebuilt after an edit.
try: links  ## run selected tests without reinstalling: make try ARGS=tests/unit/proto
	@test -e $(VENV)/.installed || $(MAKE) venv
	PYTHONPATH=$(CURDIR)/build/links $(BIN)/pytest -q $(ARGS)

# Tests that find rare bugs. Each part has two sizes: `make test-long` runs a sample of every part, and `make long-PART`
# runs one part at full size. SIZE=full or SIZE=sample overrides either. A part that fails, or exceeds its time limit,
# does not keep the others from running.
LONG := planted seeds variants devices models jobs kills checkpoints resumes combinations hosts chaos soak goodput patience age interop cluster install cuda
SIZE ?= $(if $(filter test-long,$(MAKECMDGOALS)),sample,full)
# $(call SIZED,sample,full)
SIZED = $(if $(filter sample,$(SIZE)),$(1),$(if $(filter full,$(SIZE)),$(2),$(error SIZE is sample or full)))
# $(call WITHIN,minutes of the sample,minutes at full size). SIGINT lets the part end its jobs and remove its namespaces.
WITHIN = timeout --verbose --foreground --signal INT --kill-after 2m $(call SIZED,$(1),$(2))m
PYTEST_LONG = -m pytest -q --durations 10 -o faulthandler_timeout=3600
CAMPAIGN = env PYTHONPATH=$(CURDIR)/tests $(BIN)/python -m long.
CHAOS_TESTS = $(wildcard tests/multiprocess/test_*chaos.py)
# The files of a folder that have more to run with HOLDFAST_LONG.
GROWING = $(filter-out $(CHAOS_TESTS),$(sort $(shell grep -rlE --include='test_*.py' '\b(HOLDFAST_)?LONG\b|sample_size|@given' $(1))))

LONG_planted = $(call WITHIN,15,60) $(BIN)/python tests/planted.py $(call SIZED,--sample 4)
LONG_seeds = HOLDFAST_LONG=$(call SIZED,2,20) $(call WITHIN,20,180) $(BIN)/python $(PYTEST_LONG) -n 2 \
	-m 'not long' tests/sim tests/property $(call SIZED,$(call GROWING,tests/unit),tests/unit)
# Nothing else runs the tests marked `long`, so both sizes run all of them.
LONG_variants = HOLDFAST_LONG=$(call SIZED,1,20) $(call WITHIN,90,240) $(BIN)/python $(PYTEST_LONG) -n 3 --dist loadfile \
	-m long $(addprefix --ignore=,$(CHAOS_TESTS)) $(TESTS)
LONG_devices = HOLDFAST_LONG=1 $(call WITHIN,45,45) $(ON_MOCK_GPUS) $(PYTEST_LONG) -n 2 -m long tests/gpu \
	&& $(ON_MOCK_GPUS) tests/planted.py
LONG_models = HOLDFAST_LONG=1 $(call WITHIN,10,60) $(BIN)/python $(PYTEST_LONG) -n 2 $(call SIZED,--sample 4) tests/models
LONG_jobs = HOLDFAST_LONG=$(call SIZED,1,20) $(call WITHIN,25,240) $(BIN)/python $(PYTEST_LONG) \
	-m 'not long' $(call SIZED,-n 3 --dist loadfile --sample 4) $(call GROWING,tests/multiprocess)
LONG_kills = $(call WITHIN,5,30) $(BIN)/holdfast bench campaign $(call SIZED,--seeds 1 --layouts 'DP=2xPP=2 ZeRO-1')
LONG_checkpoints = $(call WITHIN,4,40) $(CAMPAIGN)checkpoint_faults \
	$(call SIZED,--damage 300 --kill 60 --full 30 --hostile 200)
LONG_resumes = $(call WITHIN,4,20) $(CAMPAIGN)resume_matrix \
	$(call SIZED,--sources 'DP=2 x PP=2 ZeRO-1' --targets 'PP=3 uneven' DP=3)
LONG_combinations = $(call WITHIN,30,180) $(CAMPAIGN)combinations --random $(call SIZED,0,500)
LONG_hosts = $(call WITHIN,6,120) $(CAMPAIGN)host_losses $(call SIZED,--codes 2+2 --sample 4)
LONG_chaos = HOLDFAST_LONG=$(call SIZED,1,20) $(call WITHIN,15,90) $(BIN)/python $(PYTEST_LONG) $(call SIZED,-n 3) $(CHAOS_TESTS)
LONG_soak = $(call WITHIN,8,60) $(BIN)/holdfast bench soak $(call SIZED,--minutes 1 --layouts 2x2)
LONG_goodput = $(call WITHIN,10,20) $(BIN)/holdfast bench goodput $(call SIZED,--failures 24 --speedup 16.7)
LONG_patience = $(call WITHIN,6,40) $(CAMPAIGN)patience --minutes $(call SIZED,0.5,20)
LONG_age = $(call WITHIN,20,360) env PYTHONPATH=$(CURDIR)/tests $(VENV)/interop/bin/python -m long.age \
	--steps $(call SIZED,3000 --entries 97000,100000)
INTEROP_SAMPLE = -n 2 --dist loadfile --sample 20 \
	-k 'not (test_smoke or other_world or master_copy or tied_models or its_universal or loads_deepspeeds_state)'
LONG_interop = HOLDFAST_INTEROP=1 HOLDFAST_LONG=1 $(call WITHIN,20,120) $(VENV)/interop/bin/python $(PYTEST_LONG) \
	$(call SIZED,$(INTEROP_SAMPLE)) tests/interop
# The schedulers' servers run in a network namespace with no route out.
OFFLINE = unshare --net --uts sh -ec 'ip link set lo up; hostname localhost; exec "$$@"' sh
CLUSTER_SAMPLE = -k 'test_defaults or schema or scancel or only_the_shell or a_jobset or sigterm_to_the_driver'
LONG_cluster = HOLDFAST_CLUSTER=1 HOLDFAST_LONG=$(call SIZED,1,20) $(call WITHIN,15,60) $(OFFLINE) $(VENV)/cluster/bin/python \
	$(PYTEST_LONG) $(call SIZED,$(CLUSTER_SAMPLE)) tests/cluster
LONG_install = HOLDFAST_LONG=1 $(call WITHIN,15,15) $(BIN)/python $(PYTEST_LONG) tests/install
LONG_cuda = $(call WITHIN,15,15) $(VENV)/newest/bin/python $(PYTEST_LONG) tests/cuda $(wildcard tests/unit/ckpt/formats/test_dcp*.py)

test-long:  ## run a sample of every long campaign; SIZE=full takes hours; LONG='seeds soak' selects parts
	@failed=; summary=; begun=$$(date +%s); \
	for part in $(LONG); do \
		start=$$(date +%s); result=passed; \
		$(MAKE) --no-print-directory long-$$part SIZE=$(SIZE) || { result=FAILED; failed="$$failed long-$$part"; }; \
		line=$$(printf '%-17s %s %5d s' long-$$part $$result $$(($$(date +%s) - start))); \
		echo "$$line"; summary="$$summary\n$$line"; \
	done; \
	printf "$$summary\n%-24s %5d s\n" "total ($(SIZE))" $$(($$(date +%s) - begun)); \
	test -z "$$failed" || { echo "to run the failed parts again: make SIZE=$(SIZE)$$failed" >&2; exit 1; }

long-devices: mock-gpus
long-interop long-age: interop
long-cluster: cluster
long-cuda: environment-newest
long-%: venv
	$(or $(LONG_$*),$(error $* is not a part of test-long; the parts are $(patsubst LONG_%,%,$(sort $(filter LONG_%,$(.VARIABLES))))))

# A separate environment, because DeepSpeed is not a dependency. DS_BUILD_OPS=0 skips its C++ extensions.
interop:
	$(MAKE) venv VENV=$(VENV)/interop
	DS_BUILD_OPS=0 $(VENV)/interop/bin/pip install -q --no-build-isolation 'deepspeed==0.19.8'
	$(VENV)/interop/bin/pip install -q 'transformers==5.27.1' 'accelerate==1.16.0' 'lightning==2.6.6' 'peft==0.22.0' \
		'trl==1.20.0' datasets 'sentence-transformers==6.3.0' 'torchdata==0.11.0' 'diffusers==0.43.0' tyro tomli einops \
		'wandb==0.32.0' 'mlflow-skinny==3.19.0' 'torchao==0.18.0'
	$(VENV)/interop/bin/pip install -q --no-deps 'torchtitan==0.2.2'  # later releases need a newer torch
	$(VENV)/interop/bin/pip install -q --no-deps 'megatron-core==0.16.1'

stacks: interop  ## run each training stack with a kill, and write the table in docs/guides/frameworks.md (ARGS: -k NAME)
	HOLDFAST_LONG=1 HOLDFAST_UPDATE_TABLE=1 $(VENV)/interop/bin/pytest -q tests/interop/test_stacks.py $(ARGS)

test-interop: interop  ## test against real DeepSpeed, FSDP2, transformers, Accelerate and Lightning
	HOLDFAST_INTEROP=1 $(VENV)/interop/bin/pytest -q tests/interop $(ARGS)
	$(call OWNER_TESTS,interop) -m long

# Each program pins its own libraries, so it has an environment. LLaMA-Factory's takes about 8 GB, because torchvision
# and torchaudio need a CUDA build of torch.
PROGRAMS ?= trl llama swift
PROGRAM_trl := trl==1.20.0 transformers==5.27.1 peft==0.22.0
PROGRAM_llama := llamafactory==0.9.5
PROGRAM_swift := ms-swift==4.6.0
TORCH_llama := torch==2.9.1 torchvision==0.24.1 torchaudio==2.9.1

.PHONY: programs test-llama-factory
programs:  ## fine-tune SmolLM2 with the commands of TRL, LLaMA-Factory and ms-swift, with and without a kill
	$(MAKE) --keep-going $(addprefix program-,$(PROGRAMS))

test-llama-factory: program-llama  ## the same with LLaMA-Factory only

program-%:
	$(MAKE) $(VENV)/$*/.package VENV=$(VENV)/$* TORCH='$(or $(TORCH_$*),$(TORCH))'
	$(VENV)/$*/bin/pip install -q $(PROGRAM_$*) pytest hypothesis
	HOLDFAST_INTEROP=1 $(VENV)/$*/bin/pytest -q --strict-skips tests/interop/test_programs.py -k test_$* $(ARGS)

# The quick subset of test-interop. Its environment reuses the packages of $(VENV).
interop-smoke: venv  ## train with each framework through a kill, and convert checkpoints to the universal format and back
	$(call UPON,$(VENV)/smoke)
	$(VENV)/smoke/bin/pip install -q 'setuptools>=77' 'diffusers==0.43.0' 'datasets==5.2.0' 'wandb==0.32.0' 'mlflow-skinny==3.19.0'
	DS_BUILD_OPS=0 $(VENV)/smoke/bin/pip install -q --no-build-isolation 'deepspeed==0.19.8'
	HOLDFAST_INTEROP=1 HOLDFAST_INTEROP_QUICK=1 $(VENV)/smoke/bin/python -m pytest -q -n 2 --dist loadfile --durations 10 \
		tests/interop/test_recovery.py tests/interop/test_smoke.py tests/interop/test_private_names.py \
		tests/interop/test_leaving.py tests/interop/test_arriving.py tests/interop/test_real_folders.py \
		tests/interop/test_trackers.py tests/interop/test_owners.py tests/interop/test_stream_anchors.py $(ARGS)

# Each end of the supported range has an environment with conda-forge's Python; tests/versions lists its packages.
ENDS ?= oldest newest
MICROMAMBA ?= micromamba
VERSION_TESTS := tests/versions tests/interop/test_launch_commands.py tests/interop/test_recovery.py tests/interop/test_private_names.py \
	tests/multiprocess/test_keep_ranks.py tests/multiprocess/test_platforms.py tests/multiprocess/test_rebuildable_groups.py \
	tests/unit/runtime/base/rank/test_hang_probe.py tests/unit/launcher/check tests/unit/runtime/base/state/test_dtensor.py \
	tests/unit/runtime/base/test_torch_compat.py tests/unit/launcher/agent/test_torch_compat.py
OWNER_TESTS = HOLDFAST_INTEROP=1 HOLDFAST_LONG=1 $(VENV)/$(1)/bin/pytest -q $(ARGS) tests/interop/test_owners.py \
	tests/unit/ckpt/formats/test_fsdp_ranks.py
SMOKE_FILES = $(shell grep -rl mark.smoke tests/multiprocess)

test-versions: $(addprefix versions-,$(ENDS))  ## run the smoke jobs on the oldest and newest versions; needs micromamba

versions-%: environment-%
	$(VENV)/$*/bin/pytest -q -n 2 --dist loadfile -m smoke $(SMOKE_FILES) $(ARGS)
	HOLDFAST_INTEROP=1 $(VENV)/$*/bin/pytest -q -n 2 --dist loadfile $(VERSION_TESTS) $(ARGS)
	$(call OWNER_TESTS,$*)

test-latest:  ## test checkpoints against the newest DeepSpeed, torchtitan, transformers and PEFT, without pins
	$(MAKE) $(VENV)/latest/.package VENV=$(VENV)/latest TORCH=torch
	$(VENV)/latest/bin/pip install -q --upgrade pytest hypothesis torch torchtitan transformers accelerate peft
	DS_BUILD_OPS=0 $(VENV)/latest/bin/pip install -q --upgrade --no-build-isolation deepspeed
	$(call OWNER_TESTS,latest) tests/models/test_converted_names.py

environment-%: $(VENV)/%/.versions
	$(MAKE) $(VENV)/$*/.package VENV=$(VENV)/$*

.PRECIOUS: $(VENV)/%/.versions
$(VENV)/%/.versions: tests/versions/%.conda tests/versions/%.txt
	$(MICROMAMBA) create -q -y -p $(abspath $(@D)) -c conda-forge $$(cat $<)
	$(@D)/bin/pip install -q 'setuptools>=77' pytest pytest-xdist hypothesis $$(grep -vE '^(#|deepspeed)' tests/versions/$*.txt)
	DS_BUILD_OPS=0 $(@D)/bin/pip install -q --no-build-isolation -r tests/versions/$*.txt
	@touch $(@D)/.torch $@

# Slurm is unpacked from Debian's packages, not installed: no service, user or configuration appears on this machine.
CLUSTER_PIP ?= ray==2.60.0 kubernetes-validate==1.37.0 kubeflow-trainer-api==2.3.0 prometheus-client==0.26.0
cluster: venv $(VENV)/cluster/kubernetes/bin/kube-apiserver
	$(call UPON,$(VENV)/cluster)
	$(if $(CLUSTER_PIP),$(VENV)/cluster/bin/pip install -q $(CLUSTER_PIP))
	tests/cluster/unpack_slurm.sh $(VENV)/cluster/slurm

$(VENV)/cluster/kubernetes/bin/kube-apiserver:
	$(MICROMAMBA) create -q -y -p $(abspath $(VENV)/cluster/kubernetes) --override-channels -c conda-forge \
		etcd kubernetes-server=1.34

test-cluster: cluster  ## test the Slurm, Ray and Kubernetes recipes; needs micromamba, and root on Debian
	HOLDFAST_CLUSTER=1 $(OFFLINE) $(VENV)/cluster/bin/python -m pytest -q -rfEsP $(or $(ARGS),tests/cluster)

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
