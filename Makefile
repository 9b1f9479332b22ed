# Development tasks. Run `make` to list them.
.DEFAULT_GOAL := help
SHELL := /bin/bash
# Tests start many Python processes, which are much slower without cached bytecode.
unexport PYTHONDONTWRITEBYTECODE
export PATH := $(CURDIR)/.tools/bin:$(PATH)
.DELETE_ON_ERROR:

VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.set-up
RUNTIME_STAMP := $(VENV)/.runtime-set-up
# Interpreter for the virtual environment: make setup PYTHON=python3.12
PYTHON ?=
# Extra arguments for pytest, the release check or the benchmarks: make test ARGS="-k quorum -x"
ARGS ?=
# Parallel test processes. Some tests wait on timers and disks, so one more than the cores pays off.
WORKERS ?= 3
# The budget of `make release-check`.
MINUTES ?= 90
# Where `make playground` listens.
PORT ?= 8000
# The Python that runs the playground in a browser.
PYODIDE_VERSION := 314.0.8
PYODIDE := .tools/pyodide/pyodide-$(PYODIDE_VERSION).tgz

# The hash seed fixes the order of sets, so that a run can be repeated.
PYTEST = PYTHONHASHSEED=0 $(BIN)/pytest -n $(WORKERS) --dist loadfile --no-loadscope-reorder
# Installs a requirement, such as '.[dev]', at the locked versions.
INSTALL := $(SHELL) .ci/install-packages $(VENV)
GENERATE_PROTOS := $(BIN)/uv run --quiet --no-project --isolated --python '>=3.11,<3.14' \
  --with $(shell grep -o 'grpcio-tools==[0-9.]*' pyproject.toml) protos/generate.py

.PHONY: help
help: ## List the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: setup
setup: $(STAMP) ## Create .venv and install the project and its development tools

# `serialize` exists from Python 3.11 on, provided that its SQLite has it.
$(RUNTIME_STAMP): pyproject.toml requirements.lock Makefile
	@set -e; \
	supported() { "$$1" -c 'import sqlite3; db = sqlite3.connect(":memory:"); db.execute("SELECT json(1)"); db.serialize' 2>/dev/null; }; \
	python=""; \
	for candidate in $(if $(PYTHON),"$(PYTHON)",python3 python3.{11..19} python /usr/bin/python3); do \
	  if supported "$$candidate"; then python="$$candidate"; break; fi; \
	done; \
	if [ -z "$$python" ]; then \
	  echo "make setup: no Python >= 3.11 with SQLite >= 3.36 found$(if $(PYTHON), as $(PYTHON)); install one, as with uv python install, or name it: make setup PYTHON=..." >&2; exit 1; \
	fi; \
	if ! [ -x $(BIN)/python ] || ! supported $(BIN)/python || ! $(BIN)/python -m pip --version >/dev/null 2>&1; then \
	  echo "creating $(VENV) with $$("$$python" --version)"; \
	  "$$python" -m venv --clear $(VENV) || { \
	    echo "make setup: $$python cannot create environments; on Debian and Ubuntu: apt-get install python3-venv" >&2; exit 1; }; \
	fi
	@$(INSTALL) .
	@$(BIN)/python -c 'import kvcli.program, kvcli.commands.keys, kvstore.cli.server' # caches the bytecode that the commands need
	@touch $@

$(STAMP): $(RUNTIME_STAMP)
	@$(INSTALL) '.[dev]'
	@$(BIN)/pytest --collect-only --quiet >/dev/null || true # caches the bytecode that each test process would compile
	@if git rev-parse --git-dir >/dev/null 2>&1 && [ -z "$$CI" ]; then \
	  $(BIN)/pre-commit install >/dev/null || echo "make setup: the pre-commit hook could not be installed; run make fmt before committing" >&2; \
	fi
	@touch $@

.PHONY: setup-fuzz
setup-fuzz: setup ## Install the atheris fuzzer; needs clang on platforms without a wheel
	@$(INSTALL) '.[fuzz]'

.PHONY: setup-uwsgi
setup-uwsgi: setup ## Install uWSGI, for the tests of application servers
	@$(INSTALL) '.[uwsgi]'

.PHONY: setup-docs
setup-docs: $(VENV)/.docs-set-up $(PYODIDE) ## Install MkDocs and Pyodide, for `make docs` and the tests of the site; needs npm

.PHONY: tools
tools: ## Install the programs that `make test-all` needs: etcd, Kubernetes, Helm, Prometheus and Chromium
	.ci/install-tools

.PHONY: tools-containers
tools-containers: ## Install the programs that only the release check runs, such as Podman and Go
	.ci/install-tools --containers

.PHONY: lock
lock: ## Update requirements.lock after editing pyproject.toml; ARGS=--upgrade moves to the newest versions
	@[ -x $(BIN)/uv ] || $(MAKE) setup
	$(BIN)/uv pip compile --quiet pyproject.toml --extra dev --extra docs --universal --python-version 3.11 \
	  --no-annotate --custom-compile-command "make lock" --output-file requirements.lock $(ARGS)

.PHONY: demo
demo: $(RUNTIME_STAMP) ## Start three nodes, write, kill the leader and keep writing
	$(BIN)/python examples/demo.py

.PHONY: fmt
fmt: setup ## Format the code and apply automatic lint fixes
	$(BIN)/ruff check --fix --show-fixes .
	$(BIN)/ruff format .

.PHONY: lint
lint: setup ## Check style, import rules and generated files
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports
	$(GENERATE_PROTOS) --check
	$(BIN)/python client/generate_blocking.py --check

.PHONY: types
types: setup ## Type-check with mypy
	$(BIN)/mypy
	$(BIN)/mypy examples protos/generate.py client/generate_blocking.py

.PHONY: require-linux
require-linux:
ifneq ($(shell uname -s),Linux)
	$(error the tests need Linux for their virtual clock; run them in a container or a virtual machine)
endif

.PHONY: test
test: require-linux setup ## Test every package, including real three-node clusters (a few minutes with the set-up; needs no other tools)
	$(PYTEST) -m "not slow and not release" $(ARGS)

.PHONY: test-ci
test-ci: require-linux setup ## Run the tests that .ci/run adds to `make test`: the cheap slow ones, and the smoke tests
	$(PYTEST) -m "slow and not release and (smoke or not (long or e2e or needs))" $(ARGS)

# More of these tests wait than compute.
.PHONY: test-all
test-all: WORKERS = 4
test-all: require-linux setup ## Install the tools and run every regression test (up to an hour), or those of a folder: ARGS=tests/paxos
	.ci/test-all "env $(PYTEST)" $(ARGS)

.PHONY: test-versions
test-versions: setup ## Test the wheel with the oldest and the newest Python and dependencies; ARGS=oldest or newest
	PATH="$$PATH:$(abspath $(BIN))" .ci/test-versions $(ARGS)

.PHONY: release-check
release-check: setup ## Run all that test-all does not, in MINUTES=90; resumes if repeated; ARGS=--help lists the checks
	$(BIN)/python -m tests.release_check --minutes $(MINUTES) $(ARGS)

.PHONY: mutants
mutants: require-linux setup ## Mutate every condition of a package and list the survivors: ARGS=paxos; without ARGS, update their table
	PYTHONHASHSEED=0 $(BIN)/uv run --quiet --no-project --python $(BIN)/python --with cosmic-ray==8.9.0 \
	  python -m tests.mutants.generated $(ARGS)

.PHONY: cover
cover: setup ## Measure the branch coverage of test-all; reports the core packages, and writes all to htmlcov/
	$(BIN)/coverage erase
	COVERAGE_PROCESS_START=$(CURDIR)/pyproject.toml $(MAKE) test-all ARGS=tests
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage html --quiet
	@for package in paxos acceptor_log replica state api/auth; do \
	  echo "$$package: $$($(BIN)/coverage report --include="kvstore/$$package/*" --format=total --precision=2)%"; \
	done

.PHONY: docs
docs: setup-docs ## Build the documentation into build/site; warnings are errors
	PATH="$(abspath $(BIN)):$$PATH" $(BIN)/mkdocs build --strict --config-file docs/config/mkdocs.yml

$(VENV)/.docs-set-up: $(STAMP)
	@$(INSTALL) '.[docs]'
	@touch $@

$(PYODIDE):
	@command -v npm >/dev/null || { echo "the playground needs npm to fetch Pyodide; on Debian and Ubuntu: apt-get install npm" >&2; exit 1; }
	@rm -rf $(@D) && mkdir -p $(@D)
	cd $(@D) && npm pack --loglevel=error pyodide@$(PYODIDE_VERSION) && tar -xzf $(@F) --strip-components=1

.PHONY: playground
playground: $(PYODIDE) ## Serve the Paxos playground; needs only Python and npm; PORT=8000
	@$(or $(PYTHON),python3) -m playground.bundle build/playground
	@echo "Open http://127.0.0.1:$(PORT)/ in a browser. Ctrl-C stops the server."
	@$(or $(PYTHON),python3) -m http.server --bind 127.0.0.1 --directory build/playground $(PORT) >/dev/null

.PHONY: dist
dist: setup ## Build the wheels and source archives of the server and of the client into dist/
	$(BIN)/uv build --quiet --out-dir dist
	$(BIN)/uv build --quiet --out-dir dist client

.PHONY: chart
chart: ## Package the Helm chart into dist/
	helm package deploy/helm/kvstore --destination dist

.PHONY: image
image: ## Build the container image `kvstore` with Docker
	docker build --file deploy/Dockerfile --tag kvstore $(ARGS) .

.PHONY: protos
protos: setup ## Regenerate the protobuf modules after editing a .proto file
	$(GENERATE_PROTOS)

.PHONY: blocking
blocking: setup ## Generate the blocking client's methods from the asyncio client
	$(BIN)/python client/generate_blocking.py

.PHONY: bench
bench: setup ## List the benchmark suites, or run one: make bench ARGS="scaling --quick"
	$(BIN)/python -m benchmarks $(ARGS)

.PHONY: check
check: lint types test ## Run lint, types and test

.PHONY: clean
clean: ## Remove .venv, caches and build output
	rm -rf $(VENV) build dist htmlcov .coverage* .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache *.egg-info
