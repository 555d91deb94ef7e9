# Set-up happens by itself: every target that needs the virtual environment makes it first.
PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
TRAINERS := $(VENV)/trainers/.installed
CONDA_ENV := $(VENV)/conda
CONDA  ?= $(shell command -v micromamba || command -v mamba || command -v conda)
# More than a small machine has cores: many tests wait for agents, not for the processor.
WORKERS ?= 5
# The tests start hundreds of agents; with this set, each would compile every module anew.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help demo demo-conda test lint lint-deploy types bench bench-targets bench-swarm bench-peers bench-budgets bench-buckets bench-mirrors mutants soak nightly bundle fleet-test fleet-test-short clean

help:            ## what there is
	@grep -E '^[a-z-]+: .*##' $(MAKEFILE_LIST) | sed 's/:.*##/\t/' | expand -t 12

$(STAMP): pyproject.toml
	@PYTHON=$(PYTHON) sh tests/setup/system.sh
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { echo "spore needs Python 3.11 or later; set PYTHON=python3.11"; exit 2; }
	$(PYTHON) -m venv $(VENV)
	@# The pip of older Pythons takes twice as long to choose among all releases of an index.
	$(BIN)/pip install --quiet --disable-pip-version-check --upgrade pip
	@# Building an editable install warns, whoever builds it.
	@PYTHONWARNINGS=ignore $(BIN)/pip install --quiet --disable-pip-version-check --no-compile --editable '.[dev]'
	@sh tests/setup/azurite.sh $(VENV)
	@touch $@

$(TRAINERS): tests/setup/trainers.sh | $(STAMP)
	PYTHON=$(PYTHON) sh $< $(@D)
	@touch $@

$(CONDA_ENV)/.installed: pyproject.toml | $(STAMP)
	@test -n "$(CONDA)" || { echo "this needs micromamba, mamba or conda; install one, or set CONDA=/path/to/it"; exit 2; }
	rm -rf $(CONDA_ENV)
	$(CONDA) create --quiet --yes --prefix $(CURDIR)/$(CONDA_ENV) --override-channels --channel conda-forge python=3.12 pip
	@PYTHONWARNINGS=ignore $(CONDA_ENV)/bin/python -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile --editable .
	@touch $@

demo-conda: $(CONDA_ENV)/.installed ## the demo on conda-forge's Python, which lacks some system calls
	$(CONDA_ENV)/bin/python tests/tools/optional_features.py
	$(CONDA_ENV)/bin/spore demo

demo: $(STAMP)   ## six real agents, killed and restarted; every promise checked from outside
	$(BIN)/spore demo

test: $(STAMP) $(TRAINERS) tests/__pycache__ ## all tests
	$(BIN)/pytest -n $(WORKERS) --dist worksteal -q

# What all workers import at once is compiled by one process before.
tests/__pycache__: | $(STAMP)
	@$(BIN)/pytest --collect-only -q >/dev/null || true

lint: $(STAMP)   ## style
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(STAMP)  ## mypy --strict
	$(BIN)/mypy

lint-deploy: $(STAMP) ## the playbooks: ansible-lint's strictest profile
	cd deploy/ansible && PATH="$(CURDIR)/$(BIN):$$PATH" ansible-lint --offline --profile production

bundle: $(STAMP) ## what hosts without internet are installed from: dist/spore-bundle.tar.gz
	@$(BIN)/python deploy/bundle.py $(BUNDLE)

fleet-test: $(STAMP) ## the roll-out, on hosts of its own with systemd and sshd (root)
	$(BIN)/python -m tests.fleet full

fleet-test-short: $(STAMP) ## what CI runs of it: three hosts, installed, upgraded under load, a bad release
	$(BIN)/python -m tests.fleet short

bench: $(STAMP)  ## figures: pytest-benchmark, then whole agents
	$(BIN)/pytest -q -p no:xdist tests/benchmarks/bench_*.py --benchmark-only --benchmark-columns=min,median,max,rounds
	$(BIN)/python tests/benchmarks/bench_agents.py
	$(BIN)/python tests/benchmarks/bench_agreement.py

bench-targets: $(STAMP) ## the figures by which speed is judged, as one table (root); TARGETS="join large" for some rows
	$(BIN)/python -m tests.benchmarks.bench_targets $(TARGETS)

bench-swarm: $(STAMP) ## one to many over 200 Mbit/s each, in network namespaces (root); SWARM="push many" for a part
	$(BIN)/python tests/benchmarks/bench_swarm.py $(SWARM)

bench-budgets: $(STAMP) ## three priorities on one uplink of 200 Mbit/s, then a critical one (root: network namespaces)
	$(BIN)/python tests/benchmarks/bench_budgets.py

bench-peers: $(STAMP) ## our data path beside rsync, nginx + curl, aria2 and Syncthing; PEERS="large --rounds 1" and FOLDERS="few" for less
	$(BIN)/python tests/benchmarks/bench_peers.py $(PEERS)
	$(BIN)/python tests/benchmarks/bench_folders.py $(FOLDERS)

bench-buckets: $(STAMP) ## spore transfer beside rclone and s5cmd, then four nodes (root); needs minio; BUCKETS="large small" for a part
	$(BIN)/python -m tests.benchmarks.bench_buckets $(BUCKETS)

bench-mirrors: $(STAMP) ## mirrors beside rsync and lsyncd; MIRRORS="first", "saves" or "saves --files 100000" for a part
	$(BIN)/python -m tests.benchmarks.bench_mirrors $(MIRRORS)

mutants: $(STAMP) ## break the code on purpose; every breakage must be caught
	$(BIN)/python tests/mutants/run.py

soak: $(STAMP)   ## the long forms: 200 kills, 50 database versions, many seeds
	$(BIN)/pytest -n $(WORKERS) -q -m soak

nightly: $(STAMP) ## thousands of seeds; fleets of 1,000 and 10,000 nodes; the figures of agreement
	from=$$($(BIN)/python tests/tools/compiled.py) && $(BIN)/python "$$from/tests/nightly.py"

clean:           ## remove what the other targets made
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .benchmarks
