# Every target does its own set-up first (scripts/setup.sh), which costs nothing when it is done already.

.DEFAULT_GOAL := help
.SUFFIXES:
.PHONY: help setup test-setup demo test lint long simulate exhaust mutants campaign soak bounds kill-stores power-loss bench-locks bench-receivers bench-scale docs wheel wheel-check constraints clean distclean

BIN := .venv/bin
# Most tests wait for servers most of the time. A file stays in one process, which has servers of its own.
# They go by name, since the last ones are short.
PARALLEL := --numprocesses 3 --dist loadfile --no-loadscope-reorder
SEEDS ?= 20000
MINUTES ?= 10
# Compiled modules are kept, whatever the environment says: the tests start hundreds of processes that import them.
export PYTHONDONTWRITEBYTECODE :=

help: ## this text
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo '  ARGS="…" goes to the command behind the target: make demo ARGS="--receiver redis", make test ARGS="-k claim"'

setup: ## what is missing: system packages (as root or with sudo), then .venv as constraints.txt says
	@scripts/setup.sh

test-setup: # the servers of the tests too
	@scripts/setup.sh test

demo: setup ## the story in three acts, on a real ZooKeeper: zkfence demo
	@$(BIN)/zkfence demo $(ARGS)

test: test-setup ## everything: the checks of `lint`, then all tests but the long ones
	@$(MAKE) --no-print-directory --jobs 2 lint build/zookeeper.jsa build/collected
	JDK_JAVA_OPTIONS='-XX:SharedArchiveFile="$(CURDIR)/build/zookeeper.jsa"' $(BIN)/python -m pytest $(PARALLEL) $(ARGS)

# Compiles the tests once, while mypy runs, instead of once in every worker. The test run reports any errors.
build/collected: | test-setup
	@mkdir -p build
	@$(BIN)/python -m pytest --collect-only --quiet >$@ 2>&1 || true

# ZooKeeper's classes as Java has them in memory: the tests start a hundred servers, each of them a third faster.
build/zookeeper.jsa: | test-setup
	@$(BIN)/python -c 'from zkfence.testing import LocalEnsemble as Servers; \
		servers = Servers(3, jvm_options=["-XX:ArchiveClassesAtExit=$(CURDIR)/$@"]); \
		servers.start(); servers.stop(); servers.close()'

lint: setup ## ruff, mypy and who may import whom
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo

long: test-setup ## the long runs only
	$(BIN)/python -m pytest -m long $(ARGS)

campaign: test-setup ## workers on locks and stores under faults of every kind, then a check of it all: a table; MINUTES=10
	@$(BIN)/python -m campaign --minutes $(MINUTES) $(ARGS)

soak: ## the campaign for an hour
	@$(MAKE) --no-print-directory campaign MINUTES=60

bounds: test-setup ## how long others wait for a lock when a leader or a holder fails, and whether holders hear in time: a table (a minute)
	@$(BIN)/python -m campaign.bounds $(ARGS)

kill-stores: test-setup ## kill -9 of every store under load, 50 times each (ZKFENCE_KILLS=…), and what it has kept: a table (ten minutes)
	$(BIN)/python -m pytest --numprocesses 2 --dist load -m long tests/kill_stores $(ARGS)

simulate: setup ## the core and the receivers' rule against models, in SEEDS=20000 runs with everything that can go wrong
	@$(BIN)/python -m tests.simulation --seeds $(SEEDS) $(ARGS)

exhaust: setup ## every run of small configurations with at most two or three deviations; the first bug has the shortest trace
	@$(BIN)/python -m tests.simulation.exhaust $(ARGS)

mutants: setup ## what the simulator is good for: it has to find each of these bugs within SEEDS=20000 runs; a table
	@$(BIN)/python -m tests.simulation.hunt --seeds $(SEEDS) $(ARGS)

power-loss: test-setup ## power loss under load on loop devices, for root: files, SQLite, Redis, and controls that do not fsync
	$(BIN)/python scripts/power_loss.py $(ARGS)

bench-locks: ## zkfence beside kazoo's and Curator's locks: tables of ratios, a plot in build/bench-locks (8 minutes)
	@scripts/setup.sh bench
	@$(BIN)/python -m benchmarks.locks $(ARGS)

bench-receivers: test-setup ## writes through the receivers beside plain ones of the same durability: a table of ratios (ten minutes)
	@$(BIN)/python -m benchmarks.receivers $(ARGS)

bench-scale: test-setup ## how time and memory grow with contenders, names, data and the like: a table of exponents (ten minutes)
	@$(BIN)/python -m benchmarks.scale $(ARGS)

docs: setup ## the site of all pages and of the API reference, in build/site; a reference that leads nowhere fails it
	@$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going --fresh-env -c docs -d build/doctrees . build/site
	@echo build/site/index.html

wheel: setup ## dist/zkfence-VERSION-py3-none-any.whl
	rm -rf dist
	$(BIN)/hatchling build -t wheel

wheel-check: setup ## the wheel, installed into an environment of its own, and the README's quickstart on it
	$(BIN)/python -m pytest tests/packaging $(ARGS)

constraints: setup ## constraints.txt anew from pyproject.toml; ARGS=--upgrade for new versions (needs the network)
	scripts/lock.sh $(ARGS)

clean: ## what was built and cached; .venv stays
	rm -rf build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find zkfence receivers tests benchmarks campaign examples -type d -name __pycache__ -exec rm -rf {} +

distclean: clean ## .venv too
	rm -rf .venv
