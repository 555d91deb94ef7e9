# Every target installs what it needs first. Only the system tests install anything outside this directory.
PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
RUNTIME  := $(VENV)/.runtime
DEV      := $(VENV)/.installed
PACKAGES := $(VENV)/.packages
SYSTEM   := $(VENV)/.system
TRAINERS := $(VENV)/trainers/.installed
PROGRAMS := $(VENV)/programs/.installed
FRAMEWORKS := $(VENV)/frameworks/.installed
CONDA_ENV := $(VENV)/conda
RATTLER := $(VENV)/.rattler
RIVALS := $(VENV)/rivals
CONDA  ?= $(shell command -v micromamba || command -v mamba || command -v conda)
# The warning that is switched off comes from setuptools, for every editable install.
INSTALL := PYTHONWARNINGS=ignore $(BIN)/pip install --quiet --disable-pip-version-check --no-compile \
	--constraint requirements-dev.txt --editable
# Each run lists its slowest tests. SLOWEST=0 lists all.
SLOWEST ?= 20
PYTEST := $(BIN)/pytest -q --dist worksteal --durations $(SLOWEST) $(PYTEST_OPTIONS)
# One worker more than there are cores, because some tests wait for syncs. Each worker must first import all tests.
QUICK_WORKERS ?= $(shell cores=$$(getconf _NPROCESSORS_ONLN); echo $$((cores < 8 ? cores + 1 : 8)))
# A test of the gate runs several agents, and a busier machine would fail it by chance.
GATE_WORKERS ?= $(shell cores=$$(getconf _NPROCESSORS_ONLN); echo $$((cores < 8 ? cores : 8)))
# More workers than a small machine has cores, because the other system tests mostly wait for agents.
WORKERS ?= 6
# The tests start hundreds of agents. With this variable set, each agent would compile every module again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help demo test test-fast test-costly test-gate test-system test-extended test-all test-rollout test-seeds test-bucket \
	release-check nightly requirements lint lint-deploy \
	types bundle bench test-bundle mutants coverage clean

help:            ## list the targets
	@grep -E '^[a-z%-]+: .*##' $(MAKEFILE_LIST) | sed 's/:.*##/\t/' | expand -t 18

# Debian and Ubuntu ship Python without ensurepip. There, the system's pip or uv installs pip into the environment.
$(BIN)/pip:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' || \
		{ echo "spore needs Python 3.15 or later; set PYTHON=python3.15"; exit 2; }
	@if $(PYTHON) -c 'import ensurepip' 2>/dev/null; then $(PYTHON) -m venv $(VENV); \
	elif command -v uv >/dev/null; then uv venv --quiet --seed --python $(PYTHON) $(VENV); \
	else $(PYTHON) -m venv --without-pip $(VENV) && $(PYTHON) -m pip --python $(BIN)/python install --quiet pip || \
		{ echo "$(PYTHON) cannot create a virtual environment; install python3-venv or uv"; exit 2; }; fi

$(RUNTIME): pyproject.toml requirements-dev.txt | $(BIN)/pip
	@echo "installing spore and its runtime dependencies into $(VENV)"
	@$(INSTALL) .
	@touch $@

$(DEV): pyproject.toml requirements-dev.txt | $(BIN)/pip
	@echo "installing spore and its development tools into $(VENV)"
	@$(INSTALL) '.[dev]'
	@touch $(RUNTIME) $@

$(PACKAGES): tests/setup/system.sh $(DEV)
	@sh $<
	@touch $@

$(SYSTEM): tests/setup/azurite.sh tests/setup/stores.sh tests/setup/kernels.sh $(PACKAGES)
	@echo "installing Ansible, moto, Azurite, JAX, Orbax and wandb into $(VENV)"
	@$(INSTALL) '.[dev,system-test]'
	@sh tests/setup/azurite.sh $(VENV)
	@echo "installing Ceph, Garage, SeaweedFS and rclone into $(VENV)"
	@sh tests/setup/stores.sh $(VENV)/stores
	@echo "unpacking User-Mode Linux, an NFS server and the XFS tools into $(VENV)"
	@sh tests/setup/kernels.sh $(VENV)/kernels
	@touch $@

$(TRAINERS): tests/setup/trainers.sh | $(PACKAGES)
	@echo "installing PyTorch, Transformers, Lightning, TRL and Keras into $(@D)"
	@sh $< $(@D)
	@touch $@

$(PROGRAMS): tests/setup/programs.sh | $(SYSTEM)
	@echo "installing LLaMA-Factory, Ultralytics and other training programs into $(@D) (7 GB)"
	@sh $< $(@D)
	@touch $@

$(FRAMEWORKS): tests/setup/frameworks.sh $(TRAINERS)
	@echo "installing DeepSpeed, Megatron Core, OLMo-core, verl and other libraries into $(@D)"
	@sh $< $(@D) $(VENV)/trainers
	@touch $@

$(CONDA_ENV)/.installed: pyproject.toml | $(RUNTIME)
	@test -n "$(CONDA)" || { echo "this needs micromamba, mamba or conda; install one, or set CONDA=/path/to/it"; exit 2; }
	rm -rf $(CONDA_ENV)
	$(CONDA) create --quiet --yes --prefix $(CURDIR)/$(CONDA_ENV) --override-channels --channel conda-forge python=3.15 pip
	@PYTHONWARNINGS=ignore $(CONDA_ENV)/bin/python -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile --editable .
	@touch $@

demo: $(RUNTIME) ## start six real agents, kill and restart them, and check that no data is lost
	$(BIN)/spore demo

test: $(DEV)     ## the quick tests, which need neither root nor system packages
	$(PYTEST) -n $(QUICK_WORKERS) --tier quick

test-fast: $(DEV) ## the part of `make test` that covers protocol/ and storage/
	$(PYTEST) -n $(QUICK_WORKERS) --tier quick tests/protocol tests/storage

test-costly: $(DEV) ## the other tests that need neither root nor system packages
	$(PYTEST) -n $(QUICK_WORKERS) --tier costly

test-bundle: $(SYSTEM) ## build the bundle that the system tests install, if the code has changed
	$(BIN)/python -m tests.tools.built_bundle

test-gate: $(SYSTEM) $(TRAINERS) ## one system test for each guarantee and main feature (root); installs Debian packages, PyTorch and test servers
	$(PYTEST) -n $(GATE_WORKERS) --tier gate

test-system: $(SYSTEM) $(TRAINERS) test-bundle ## the other main system tests, which the mutants rely on (root)
	$(PYTEST) -n $(WORKERS) --tier system
	$(PYTEST) --tier system --deadlines

test-extended: $(SYSTEM) $(TRAINERS) test-bundle ## the remaining system tests, except the long ones (root)
	$(PYTEST) -n $(WORKERS) --tier extended
	$(PYTEST) --tier extended --deadlines

test-all: ## all tests except the long ones (root)
	$(MAKE) --keep-going --jobs=1 lint test test-costly test-gate test-system test-extended

test-rollout: $(SYSTEM) $(TRAINERS) ## install three nodes with Ansible, in namespaces with systemd and sshd (root)
	$(BIN)/python -m tests.stress.fleet short

test-seeds: $(RUNTIME) ## simulate 50 new seeds, derived from the commit
	nice -n 19 $(BIN)/python tests/tools/seeds.py --of-commit --count 50

test-bucket: $(RUNTIME) ## check a real bucket with the keys in your environment, and its rates; URL=s3://BUCKET/PREFIX; MIB=2048 limits a save
	@$(BIN)/python -m tests.tools.check_bucket "$$URL" "$$MIB"

release-check: $(SYSTEM) $(TRAINERS) $(PROGRAMS) $(FRAMEWORKS) test-bundle ## the steps that this version has not passed (root, several hours); STEPS="seeds kills" selects
	$(BIN)/python -m tests.tools.release_check $(STEPS)

nightly: $(SYSTEM) $(TRAINERS) $(PROGRAMS) $(FRAMEWORKS) test-bundle ## the long checks, oldest first (root); MINUTES=60 TEST_LENGTH=0.1 CHECKS="conda e2e/" run less
	$(BIN)/python -m tests.tools.nightly $(addprefix --minutes ,$(MINUTES)) $(CHECKS)

mutants: $(SYSTEM) $(TRAINERS) ## check that the tests catch deliberate bugs (root); OF="reader verifier collector" selects
	$(BIN)/python tests/mutants/run.py --of $(OF)

coverage: $(SYSTEM) $(TRAINERS) test-bundle ## list the functions that no test runs (root); TESTS=tests/e2e selects
	rm -rf build/coverage
	-$(BIN)/python -m tests.tools.uncovered $(PYTEST) -n $(WORKERS) $(TESTS)
	$(BIN)/python -m tests.tools.uncovered

requirements: | $(BIN)/pip ## pin the newest versions of all dependencies in requirements-dev.txt
	rm -rf build/pins && $(PYTHON) -m venv build/pins
	build/pins/bin/pip install --quiet --upgrade pip setuptools
	build/pins/bin/pip install --quiet --no-compile --editable '.[dev,system-test]'
	{ echo '# Generated by `make requirements`.'; build/pins/bin/pip freeze --all --exclude-editable --exclude pip; } > requirements-dev.txt

lint: $(DEV)   ## check style with ruff, the source's structure, and the manual against the code
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(PYTEST) --tier lint --durations 3

types: $(DEV)  ## mypy --strict
	$(BIN)/mypy

lint-deploy: $(SYSTEM) ## check the playbooks with ansible-lint's strictest profile
	cd deploy/ansible && PATH="$(CURDIR)/$(BIN):$$PATH" ansible-lint --offline --profile production

$(RATTLER): | $(RUNTIME)
	@$(BIN)/pip install --quiet --disable-pip-version-check 'py-rattler>=0.30,<0.31'
	@touch $@

MACHINES ?= $(shell uname -m)
bundle: $(RUNTIME) $(RATTLER) ## build dist/spore-bundle.tar.gz, which installs spore without Python or internet access; MACHINES="x86_64 aarch64" selects
	@$(BIN)/python deploy/standalone.py --out dist --link $(addprefix --machine ,$(MACHINES))

bench: $(SYSTEM)  ## run the microbenchmarks, then benchmarks of whole agents
	$(BIN)/pytest -q -p no:xdist tests/benchmarks/bench_*.py --benchmark-only --benchmark-columns=min,median,max,rounds
	$(BIN)/python tests/benchmarks/bench_agents.py
	$(BIN)/python tests/benchmarks/bench_agreement.py
	$(BIN)/python -m tests.benchmarks.bench_many_runs
	$(BIN)/python -m tests.benchmarks.bench_trials
	$(BIN)/python -m tests.benchmarks.bench_busy_fleet
	$(BIN)/python -m tests.benchmarks.bench_old_fleet

# bench-self-play runs tests/benchmarks/bench_self_play.py. These two names are short for their modules.
BENCHMARK_run   := run_rivals
BENCHMARK_fleet := busy_fleet
bench-%: $(SYSTEM) ## run one of tests/benchmarks (root), as in `make bench-race ARGS="--mbit 200"`
	PATH="$(abspath $(RIVALS))/bin:$$PATH" $(BIN)/python -m tests.benchmarks.bench_$(or $(BENCHMARK_$*),$(subst -,_,$*)) $(ARGS)

bench-run bench-large-saves: $(RIVALS)/bin/s5cmd
bench-bootstrap: $(RATTLER)

$(RIVALS)/bin/s5cmd: | $(RUNTIME)
	@test -n "$(CONDA)" || { echo "this needs micromamba, mamba or conda; install one, or set CONDA=/path/to/it"; exit 2; }
	$(CONDA) create --quiet --yes --prefix $(abspath $(RIVALS)) --override-channels --channel conda-forge \
		rclone=1.73 restic=0.18 s5cmd=2.3 minio-server

clean:           ## remove everything that the other targets created here
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .benchmarks
