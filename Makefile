VENV ?= .venv
BIN := $(VENV)/bin
PYTHON ?= python3
SHELL := bash
.SHELLFLAGS := -o pipefail -c
# Containers often set this variable. It makes every node start recompile all sources, which takes seconds.
unexport PYTHONDONTWRITEBYTECODE

# This stops `make run` before anything is installed. Windows has no uname, but sets OS.
ifneq ($(filter run,$(MAKECMDGOALS)),)
ifneq ($(if $(filter Windows_NT,$(OS)),Windows,$(shell uname -s)),Linux)
$(error Nodes need Linux. Run three in containers instead: docker compose -f deploy/compose/compose.yaml up --build)
endif
endif

# Prefer uv, which installs in seconds. pip takes half a minute, so show one line of its output per package.
UV := $(shell command -v uv)
ifneq ($(UV),)
MAKE_VENV := uv venv --quiet --seed --allow-existing --python $(PYTHON) $(VENV)
INSTALL := uv pip install --python $(BIN)/python
NAMES :=
else
MAKE_VENV := $(PYTHON) -m venv $(VENV)
INSTALL := $(BIN)/pip install --disable-pip-version-check --progress-bar off
NAMES := | sed -n -e 's/^Collecting \([^ ]*\).*/ + \1/p' -e 's/^\(Installing\) .*/\1 them/p'
endif

# The node's few dependencies are installed separately, so that `make run` does not wait for the test dependencies.
$(VENV)/node: requirements-node.lock pyproject.toml
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 11) or sys.exit("Python 3.11 or newer is needed: make run PYTHON=python3.12")'
	@echo "==> creating $(VENV) with the node's dependencies"
	@$(MAKE_VENV)
	@$(INSTALL) --require-hashes --requirement requirements-node.lock $(NAMES)
	@$(INSTALL) --quiet --no-build-isolation --no-deps --editable .
	@touch $@

$(VENV)/ready: $(VENV)/node requirements.lock
	@echo "==> installing the test dependencies"
	@$(INSTALL) --require-hashes --requirement requirements.lock $(NAMES)
	@touch $@

run: $(VENV)/node
	@echo "==> starting three nodes"
	@$(BIN)/trimaran local

# Three workers keep two cores busy, because tests with real nodes spend much of their time waiting.
PARALLEL := --numprocesses 3 --dist loadfile
# Naming these files saves collecting all the others again.
ALONE = $(shell grep -rl "mark.alone" --include="test_*.py" tests)
test: $(VENV)/ready
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	@$(MAKE) --no-print-directory docs
	@$(BIN)/python -m tests.chaos --install
	@$(BIN)/python -m tests.clients.npm
	@$(BIN)/python -m tests.clients.suites
	@$(BIN)/python -m tests.deploy.promtool
	@$(BIN)/python -m tests.deploy.programs helm
	@$(BIN)/python -m tests.console.browser
	@$(BIN)/python -m tests.outbox.postgres
	$(BIN)/python -m pytest -m "not alone and not extended" $(PARALLEL)
	$(BIN)/python -m pytest -m "alone and not extended" $(ALONE)

test-extended: $(VENV)/ready
	@$(BIN)/python -m tests.chaos --install
	@$(BIN)/python -m tests.deploy.programs
	@$(BIN)/python -m tests.outbox.postgres
	$(BIN)/python -m pytest -m "extended and not alone" $(PARALLEL)
	$(BIN)/python -m pytest -m "extended and alone" $(ALONE)

# A sample of `make simulate` and `make lifetime`. The lifetime run exits with 77 where it cannot run, and says why.
test-seeds: $(VENV)/ready
	$(BIN)/python -m tests.simulation --seeds 0..39
	$(BIN)/python -m tests.simulation.shards --seeds 0..19
	@$(BIN)/python -m tests.chaos --install
	$(BIN)/python -m tests.lifetime --seeds 2,4,9 || [ $$? = 77 ]

# Builds the manual in site/. A broken link or anchor, or a page that is missing from mkdocs.yml, fails the build.
.PHONY: docs
docs: $(VENV)/ready
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build

reference: $(VENV)/ready
	$(BIN)/python -m docs.generate.responses
	$(BIN)/python -m docs.generate

test-terraform: $(VENV)/ready
	@$(BIN)/python -m tests.terraform.tools
	$(BIN)/python -m pytest --capture=no tests/terraform/check_lifecycle.py

# Locked versions change only if UPGRADE is set: make lock UPGRADE="--upgrade-package aiohttp"
LOCK := uv pip compile --quiet --universal --python-version 3.11 --no-annotate --generate-hashes \
	--custom-compile-command "make lock" pyproject.toml --extra server --group build $(UPGRADE)
lock:
	$(LOCK) --extra tracing --extra s3 --extra outbox --group dev --output-file requirements.lock
	$(LOCK) --extra s3 --constraint requirements.lock --output-file requirements-node.lock

bench: $(VENV)/ready
	$(BIN)/python -m benchmarks.local $(BENCH)

bench-checks: $(VENV)/ready
	$(BIN)/python -m pytest benchmarks/checks

bench-sizes: $(VENV)/ready
	$(BIN)/python -m benchmarks.sizes $(SIZES)

bench-backup: $(VENV)/ready
	$(BIN)/python -m benchmarks.backup $(BACKUP)

bench-workflows: $(VENV)/ready
	$(BIN)/python -m benchmarks.workflows $(WORKFLOWS)

bench-outbox: $(VENV)/ready
	@$(BIN)/python -m tests.outbox.postgres
	$(BIN)/python -m benchmarks.outbox $(OUTBOX)

bench-encryption: $(VENV)/ready
	$(BIN)/python -m benchmarks.encryption $(ENCRYPTION)

# Measures the rate of HTTP push, and the pusher's memory with 1,000 targets.
bench-push: $(VENV)/ready
	$(BIN)/python -m benchmarks.push $(PUSH)

bench-scale: $(VENV)/ready
	$(BIN)/python -m benchmarks.scale $(SCALE)

bench-versus: $(VENV)/ready
	$(BIN)/python -m benchmarks.versus $(VERSUS)

bench-tasks: $(VENV)/ready
	$(BIN)/python -m benchmarks.tasks $(TASKS)

SEEDS ?= 0..999
SHARD_SEEDS ?= 0..299
simulate: $(VENV)/ready
	$(BIN)/python -m tests.simulation --seeds $(SEEDS)
	$(BIN)/python -m tests.simulation.shards --steps
	$(BIN)/python -m tests.simulation.shards --seeds $(SHARD_SEEDS)

CHAOS ?= --runs 14 --seconds 180
GROW ?= --runs 3 --seconds 180
chaos: $(VENV)/ready
	$(BIN)/python -m tests.chaos --install
	$(BIN)/python -m tests.chaos $(CHAOS)
	$(BIN)/python -m tests.chaos --grow $(GROW)
	$(BIN)/python -m tests.chaos --grow --runs 1 --faults ''

LIFETIME ?= --seeds 1..20 --jobs 2
lifetime: $(VENV)/ready
	$(BIN)/python -m tests.chaos --install
	$(BIN)/python -m tests.lifetime $(LIFETIME)

pictures: $(VENV)/ready
	@$(BIN)/python -m tests.console.browser
	$(BIN)/python -m tests.console.pictures

MINUTES ?= 10
BACKLOG_GIB ?= 0
soak: $(VENV)/ready
	$(BIN)/python -m tests.chaos.soak --minutes $(MINUTES) --backlog-gib $(BACKLOG_GIB)

soak-tasks: $(VENV)/ready
	$(BIN)/python -m tests.tasks.soak --minutes $(MINUTES)

EXAMPLES ?= 100
fuzz: $(VENV)/ready
	FUZZ_EXAMPLES=$(EXAMPLES) $(BIN)/python -m pytest tests/api/test_schemathesis.py tests/api/test_hot_path_fuzzed.py

clean:
	rm -rf $(VENV) build dist site *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis trimaran-data
