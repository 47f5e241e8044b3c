# `make demo` and `make test` are for new users. Every target creates .venv if it is missing.
PYTHON ?= python3
BIN := .venv/bin
ARGS ?=

# Keep compiled Python files even if the user's environment says otherwise. Without them, each test process starts slowly.
export PYTHONDONTWRITEBYTECODE =

# .ci/install-programs puts llama.cpp, Ollama and others here. They come last, so that they replace no other program.
export PATH := $(PATH)$(shell for bin in "$${XDG_CACHE_HOME:-$$HOME/.cache}"/llm-node-ci/*/bin; do test -d "$$bin" && printf ':%s' "$$bin"; done)

.PHONY: demo test test-slow test-all test-release test-oldest test-gpu test-cuda durations coverage check figures bench clean

# pip would compile all Python files, one after the other, which takes as long as the rest of the installation.
# Python compiles the files that it needs.
PIP := $(BIN)/python -m pip install --no-compile --disable-pip-version-check
# An environment that uv has made has no pip.
INSTALL := install_with() { \
	  if test -x $(BIN)/pip3; then $(PIP) "$$@"; \
	  elif command -v uv >/dev/null; then uv pip install --python $(BIN)/python "$$@"; \
	  else $(BIN)/python -m ensurepip --default-pip && $(PIP) "$$@"; fi; }; install_with
IS_NEW_PYTHON := 'import sys; sys.exit(sys.version_info < (3, 15))'
LOG := .venv/install.log
SOURCES := pyproject.toml constraints.txt kernels/lattice_ops.c kernels/int8.c node/pipeline/planning/simulate.c

# Prints a dot for each package, and writes the installer's output to $(LOG). The pipe hides its exit code.
define install
	@$(BIN)/python -c $(IS_NEW_PYTHON) || { echo "The Python in .venv is older than 3.15; delete .venv, and run make again"; exit 1; }
	@echo "Installing into .venv: a minute if the packages are in the cache, a few minutes if they must be downloaded"
	@rm -f $@; printf '  fetching '; \
	  { $(INSTALL) --constraint constraints.txt --editable '$(1)' 2>&1 && touch $@; } | tee $(LOG) | while read -r line; do \
	    case "$$line" in Collecting*|Downloaded*) printf .;; "Installing collected"*) printf '\n  unpacking';; esac; done; echo
	@test -f $@ || { cat $(LOG); echo "The installation failed. The output is above, and in $(LOG)"; exit 1; }
endef

.venv/running: $(SOURCES) | $(BIN)/python
	$(call install,.)

# Installs the program with one extra of pyproject.toml. Each of these extras includes `test`.
.venv/extra-%: $(SOURCES) | $(BIN)/python
	$(call install,.[$*])
	@touch .venv/extra-test .venv/running

$(BIN)/python:
	@$(PYTHON) -c $(IS_NEW_PYTHON) || \
	  { echo "llm-node needs Python 3.15 or newer; name one (make PYTHON=python3.15), or first run: uv venv --python 3.15"; exit 1; }
	@$(PYTHON) -m venv .venv

demo: .venv/running              ## three peers on this machine teach one model three skills
	@$(BIN)/llm-node demo $(ARGS)

# More processes than cores on small machines, because many tests wait for other processes. The tests of a file run in one
# process, since they share what takes long to start. The order of the files is set in tests/conftest.py.
PARALLEL := --dist=loadfile --no-loadscope-reorder
SLOW_TESTS := $(BIN)/python -m pytest -n 4 $(PARALLEL) --durations=10 --record=build/slow-tests.json
test: .venv/extra-test           ## all tests except the slow ones and those for a GPU; some minutes on 2 cores
	@$(BIN)/python -m pytest -n 3 $(PARALLEL) --record=build/fast-tests.json $(ARGS)

test-slow: .venv/extra-test-slow ## the tests marked slow; 45 minutes on 2 cores
	@$(SLOW_TESTS) -m 'slow and not (very_slow or gpu)' $(ARGS)

test-all: .venv/extra-test-slow  ## the fast, the slow and the very slow tests
	@$(SLOW_TESTS) -m 'not (release or gpu)' $(ARGS)

test-release: .venv/extra-test-slow  ## whether exports are the trained models, with real models and all pairs of features; 2 hours
	@$(BIN)/python -m pytest -n 2 -m release $(ARGS)

durations: .venv/extra-test      ## store the durations of the last slow tests; they decide which ones run only nightly
	@$(BIN)/python -m tests.tiers build/slow-tests.json

# The settings are in pyproject.toml. The report is also printed if tests have failed.
COVERAGE := $(BIN)/python -m coverage
coverage: .venv/extra-test-slow  ## branch coverage of the fast and the slow tests, with their child processes
	@rm -rf build/coverage
	@$(COVERAGE) run -m pytest -n 4 $(PARALLEL) -m 'not (very_slow or gpu)' $(ARGS); status=$$?; \
	  $(COVERAGE) combine --quiet && $(COVERAGE) report | tee build/coverage/missing.txt && $(COVERAGE) json --quiet && \
	  $(BIN)/python -m tests.coverage_report build/coverage/report.json && exit $$status

test-gpu: .venv/extra-test-slow  ## the tests that need a real GPU; `make test-slow` runs most of them on an emulated GPU
	@TEST_REAL_GPU=1 $(BIN)/python -m pytest -m gpu $(ARGS)

# A further environment for the tests, with the Python $(1) and the torch $(2).
define environment
	@echo "Installing $(2) into $(@D): up to 3 GB of downloads"
	@test -x $(@D)/bin/pip || $(1) -m venv $(@D)
	@grep -v '^torch==' constraints.txt > $(@D)/constraints.txt
	@$(@D)/bin/python -m pip install --quiet --no-compile --disable-pip-version-check --constraint $(@D)/constraints.txt \
	  '$(2)' --editable '.[test]'
	@touch $@
endef

# Some GPUs need the oldest Python and torch that pyproject.toml allows (docs/start/install.md).
OLDEST_PYTHON ?= python3.14
.venv-oldest/installed: $(SOURCES)
	@$(OLDEST_PYTHON) --version || { echo "Install Python 3.14, or name it: make test-oldest OLDEST_PYTHON=PATH"; exit 1; }
	$(call environment,$(OLDEST_PYTHON),torch==2.14.*)

test-oldest: .venv-oldest/installed  ## the fast tests with Python 3.14 and torch 2.14
	@.venv-oldest/bin/python -m pytest -n 3 $(PARALLEL) $(ARGS)

# The stub in tests/cuda needs a build of torch for CUDA 13. It takes 6 GB, and .venv may have the build for CPUs.
# Three equals signs exclude the build "+cpu".
.venv-cuda/installed: $(SOURCES)
	$(call environment,$(PYTHON),torch===2.16.0)

test-cuda: .venv-cuda/installed  ## compiling and memory with torch's CUDA build, without a GPU; only on Linux; 45 minutes
	@.venv-cuda/bin/python -m pytest tests/cuda $(ARGS)

check: .venv/extra-check         ## code style, types, imports between packages, and the published figures
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports
	@$(BIN)/python -m tests.figures --check

figures: .venv/extra-check       ## write the generated pages and the plots, from docs/templates, docs/results and the program
	@$(BIN)/python -m tests.figures $(ARGS)

.venv/docs: $(SOURCES) | .venv/running
	$(call install,.[docs])

.PHONY: docs
docs: .venv/docs                 ## the documentation site, in build/site; a broken link is an error
	@$(BIN)/python -m mkdocs build --strict --config-file .ci/mkdocs.yml $(ARGS)

NAMES ?= attack churn clock faults finetune inference joining library methods pipeline scale size skipping sync training
bench: .venv/extra-bench $(if $(filter finetune inference,$(NAMES)),build/tasks) $(if $(filter gpu,$(NAMES)),build/novels)  ## the benchmarks, or some: make bench NAMES="sync library"
	@for name in $(NAMES); do $(BIN)/python -m tests.benchmarks.$$name --json $(ARGS) || exit 1; done

# ---- The three tiers of CI. docs/contributors/testing.md says what each one checks.

.PHONY: ci-change ci-nightly ci-release ci-checks ci-stranger
TIMED := .ci/timed

# pip and mypy each use only one core, so the stranger's tests run beside them.
ci-change:                       ## for each change; budget: 45 minutes on 2 cores
	@$(MAKE) --jobs=2 --output-sync=target ci-checks ci-stranger
	@$(TIMED) "the slow tests that fit, and those that the stranger has skipped" \
	  $(SLOW_TESTS) --skipped-in=build/stranger-tests.json -m 'slow and not (nightly or very_slow or gpu)'

ci-checks:
	@$(TIMED) "installing Python packages" $(MAKE) .venv/ci
	@$(TIMED) "make check docs" $(MAKE) check docs
	@if command -v actionlint >/dev/null; then actionlint .github/workflows/*.yml; \
	  else echo "The GitHub workflows are not checked: install actionlint or micromamba"; fi

ci-stranger:
	@$(TIMED) "make test as a stranger, with its installation (beside the packages and checks)" .ci/stranger make test

# One installation for all parts, because each call of pip resolves all dependencies and compiles the C files again.
.venv/ci: .venv/extra-check,docs,test-slow
	@touch $@ .venv/extra-check .venv/docs .venv/extra-test-slow

FIRST_SEED ?= $(shell date -u +%y%m%d)000
FAULTS := $(BIN)/python -m tests.benchmarks.faults --first-seed=$(FIRST_SEED) --minutes=20
ci-nightly: .venv/extra-test-slow  ## every night; budget: 3 hours on 2 cores; all parts run even if one fails
	@status=0; \
	  $(TIMED) "make test-all" $(MAKE) test-all || status=1; \
	  $(TIMED) "make test-oldest" $(MAKE) test-oldest || status=1; \
	  $(TIMED) "new seeds of the random faults" $(FAULTS) || status=1; \
	  $(TIMED) "new seeds with stages" $(FAULTS) --kind=stages || status=1; \
	  $(TIMED) "make test-cuda" $(MAKE) test-cuda || status=1; \
	  exit $$status

ci-release: .venv/extra-bench build/novels build/tasks  ## before a release; budget: 7 hours on 2 idle cores; ARGS=clock runs one benchmark
	@$(if $(ARGS),,$(TIMED) "make test-release" $(MAKE) test-release)
	@$(TIMED) "the benchmarks that the README quotes" $(BIN)/python -m tests.benchmarks.release --novels=build/novels $(ARGS)
	@$(BIN)/python -m tests.figures --curves

# The text of `clock` and `methods`: 110 kB of each of 100 novels in the public domain, and a later passage to hold out.
NOVELS_SOURCE := https://github.com/computationalstylistics/100_english_novels 143e601875d70e195f2cc5ebd8b034609271194d
NOVELS_GIT := git -C build/novels.git
build/novels:
	@git init --quiet --bare build/novels.git
	@$(NOVELS_GIT) fetch --quiet --depth=1 $(NOVELS_SOURCE)
	@mkdir -p $@.partial/train $@.partial/heldout
	@for name in $$($(NOVELS_GIT) ls-tree --name-only FETCH_HEAD:corpus); do \
	  $(NOVELS_GIT) show FETCH_HEAD:corpus/$$name | tail -c +20000 | head -c 110000 > $@.partial/train/$$name; \
	  $(NOVELS_GIT) show FETCH_HEAD:corpus/$$name | tail -c +140000 | head -c 800 > $@.partial/heldout/$$name; done
	@mv $@.partial $@

# The tasks of `finetune`, from public datasets.
build/tasks: | .venv/running
	@rm -rf $@.partial
	@$(BIN)/python -m tests.benchmarks.finetune_runs.tasks $@.partial
	@mv $@.partial $@

clean:
	rm -rf .venv .venv-cuda .venv-oldest build *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache demo-run
