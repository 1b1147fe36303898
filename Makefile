# Two commands for a fresh machine: `make demo` and `make test`. Each target installs what it needs
# into .venv. `make help` lists the targets with a `##` comment, under the `##@` headings.

# Empty: scripts/install chooses
PYTHON ?=
VENV := .venv
BIN := $(VENV)/bin

# Each of these adds packages to the one before.
RUNTIME := $(VENV)/installed
TEST_PACKAGES := $(VENV)/installed-test
SLOW_PACKAGES := $(VENV)/installed-slow

# Only the command line sets these. Some shells export NAME for their own purposes.
NAME :=
ARGS :=
FULL :=
FILES :=
ONLY :=
KEY :=
WORKERS :=
VERSION := 3.14

TOOLS := PATH="$$(cd $(BIN) && pwd):$$PATH"
PYTEST := $(BIN)/python -m pytest
WITH_TESTKIT := $(TOOLS) PYTHONPATH=tests exec $(BIN)/python
INSTALL := PYTHON="$(PYTHON)" VENV="$(VENV)" sh scripts/install

given = $(foreach name,$(.VARIABLES),$(if $(filter command line,$(origin $(name))),$(name)))

# $(call option,--seed,SEED) is `--seed 7` if the command line has SEED=7, and else empty. So each
# default stands only in the program that has the option.
option = $(if $(and $(filter $2,$(given)),$($2)),$1 $($2))

# $(call accept,NAME ARGS) stops make if the command line sets any other variable.
unused = $(firstword $(filter-out PYTHON VENV $1,$(given)))
accept = $(if $(unused),$(error $(unused) has no effect on `make $@`, which takes only $1))

.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

help:
	@awk -F ':.*## ' '/^##@ / { print substr($$0, 5) } \
		/^[a-z-]+:.*## / { printf "  %-15s%s\n", $$1, $$2 }' Makefile
	@echo "CONTRIBUTING.md lists more targets."

$(RUNTIME): requirements.lock pyproject.toml scripts/install daemon/muster/base/syncing.c
	@$(INSTALL)
	@touch $@

$(TEST_PACKAGES): requirements-test.lock $(RUNTIME)
	@$(INSTALL) $<
	@touch $@

$(SLOW_PACKAGES): requirements-slow.lock $(TEST_PACKAGES)
	@$(INSTALL) $<
	@touch $@

##@ Try it

install: $(RUNTIME) ## install muster into .venv

install-test: $(TEST_PACKAGES)

install-dev: $(SLOW_PACKAGES) ## add the packages of all tests and examples

demo: $(RUNTIME) ## a service and an agent survive the death of their host
	@$(BIN)/muster dev --demo

tour: $(RUNTIME) ## three daemons, from bootstrap to the loss of their quorum
	@$(BIN)/muster dev --tour

##@ Test

test: $(TEST_PACKAGES) ## linters and the quick tests, in four minutes
	@$(call accept,WORKERS)
	@$(MAKE) --no-print-directory -j2 lint test-quick

test-varied: $(TEST_PACKAGES)
	@$(call accept,SEED)
	@$(BIN)/python scripts/varied.py $(call option,--seed,SEED) $(MAKE) --no-print-directory test

lint: $(TEST_PACKAGES) ## ruff, mypy --strict, import contracts
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@report=$$($(BIN)/lint-imports --config .importlinter.toml --no-cache) || \
		{ echo "$$report"; exit 1; }

# The tuning example has only slow tests, and cannot be imported without DSPy.
QUICK := -m "not (slow or thorough)" --ignore examples/tuning

# Compile the tests once. Otherwise, all workers of the first run would do so at the same time.
$(VENV)/compiled-tests: $(TEST_PACKAGES)
	@report=$$($(TOOLS) $(PYTEST) $(QUICK) --collect-only -q) || { echo "$$report"; exit 1; }
	@touch $@

# The scheduling of `--dist loadgroup` takes quadratic time, which is too slow for so many tests.
# Reordering would put the failover last, and leave the other workers idle meanwhile.
test-quick: $(VENV)/compiled-tests
	@$(call accept,WORKERS)
	@$(TOOLS) $(PYTEST) $(QUICK) -n $(or $(WORKERS),3) --dist loadfile --no-loadscope-reorder

test-slow: $(SLOW_PACKAGES) ## tests with real processes or more seeds: FILES=tests/compat
	@$(call accept,FILES WORKERS)
	@$(TOOLS) exec $(BIN)/python scripts/slow_tests.py $(or $(WORKERS),3) $(FILES)

test-all: test
	@$(MAKE) --no-print-directory test-slow

sim: $(TEST_PACKAGES) ## random simulations: SEEDS=100 START=7 WITHIN=60 ONLY=raft
	@$(call accept,SEEDS START WITHIN ONLY)
	@$(WITH_TESTKIT) scripts/sim.py $(call option,--seeds,SEEDS) $(call option,--start,START) \
		$(call option,--within,WITHIN) $(call option,--only,ONLY)

sim-mutants: $(TEST_PACKAGES)
	@$(call accept,ONLY)
	@ONLY="$(ONLY)" $(BIN)/python scripts/sim_mutants.py

nemesis: $(TEST_PACKAGES) ## random faults on real daemons (root): FOR=10m SEED=7
	@$(call accept,FOR SEED ONLY FAILOVER)
	@$(WITH_TESTKIT) -m nemesis $(call option,--for,FOR) $(call option,--seed,SEED) \
		$(if $(ONLY),--only "$(ONLY)") $(call option,--failover,FAILOVER)

# $(call on_hosts,tests/systemd,journey api) runs these two files, or without names the whole folder.
on_hosts = $(foreach name,$2,$(if $(wildcard $1/test_$(name).py),,$(error there is no test '$(name)'; \
		there are $(patsubst $1/test_%.py,%,$(wildcard $1/test_*.py))))) \
	$(TOOLS) FAIL_ON_SKIP=1 exec $(PYTEST) $(if $2,$(patsubst %,$1/test_%.py,$2),$1) \
	$(if $(filter-out 0 1,$(FULL)),$(error FULL is 1 for the long forms, or 0)) \
	$(if $(filter 1,$(FULL)),--soak) --verbose --verbose --tb=short $(ARGS)

acceptance: $(SLOW_PACKAGES) ## real workloads under faults (root): NAME=data FULL=1
	@$(call accept,NAME ARGS FULL)
	@$(call on_hosts,tests/acceptance,$(NAME))

check-change: $(SLOW_PACKAGES) ## what CI runs for this change (root): ARGS=--list
	@$(call accept,ARGS)$(if $(filter VENV,$(given)),$(error the checks use only .venv))
	@$(WITH_TESTKIT) -m checks change $(ARGS)

check-release: $(SLOW_PACKAGES) ## every check; continues after Ctrl-C (root): ARGS=--list
	@$(call accept,ARGS)$(if $(filter VENV,$(given)),$(error the checks use only .venv))
	@$(WITH_TESTKIT) -m checks release $(ARGS)

check-soak: $(SLOW_PACKAGES)
	@$(call accept,ARGS)$(if $(filter VENV,$(given)),$(error the checks use only .venv))
	@$(WITH_TESTKIT) -m checks soak $(ARGS)

test-systemd: $(SLOW_PACKAGES)
	@$(call accept,ONLY ARGS FULL)
	@$(call on_hosts,tests/systemd,$(ONLY))

test-kernel: $(SLOW_PACKAGES)
	@$(call accept,ONLY ARGS FULL)
	@$(call on_hosts,tests/kernel,$(ONLY))

test-durability: $(TEST_PACKAGES)
	@$(TOOLS) $(PYTEST) -s tests/integration/test_durability.py tests/simulation/test_crash_states.py

test-oldest-deps: $(TEST_PACKAGES)
	@$(TOOLS) sh scripts/test-oldest-deps

test-python: $(RUNTIME)
	@$(call accept,VERSION ARGS)
	@$(TOOLS) sh scripts/test-python $(VERSION) $(ARGS)

test-rolling-upgrade: $(TEST_PACKAGES)
	@$(WITH_TESTKIT) scripts/rolling.py $(call option,--only,ONLY)

test-soak: $(TEST_PACKAGES)
	@$(WITH_TESTKIT) scripts/soak.py $(call option,--minutes,MINUTES)

test-tour: $(RUNTIME)
	@$(BIN)/python scripts/demo_sabotage.py

bench: $(SLOW_PACKAGES) ## list the benchmarks, or run one: NAME=etcd ARGS="--rounds 1"
	@$(call accept,NAME ARGS)
	@$(TOOLS) $(BIN)/python benchmarks "$(NAME)" $(ARGS)

##@ Build

docs: $(TEST_PACKAGES) ## build the manual's site in build/site
	@VENV="$(VENV)" sh scripts/docs

deb: $(RUNTIME) ## build a Debian package in dist/: REVISION=2
	@$(BIN)/python packaging/deb.py $(call option,--revision,REVISION)

release: $(RUNTIME) ## build and sign all files of a release: KEY=fingerprint
	@$(BIN)/python packaging/release.py --key "$(KEY)" $(call option,--revision,REVISION) \
		$(call option,--packages,PACKAGES)

clean: ## remove .venv, caches and what builds left
	rm -rf $(VENV) .mypy_cache .ruff_cache .hypothesis build simulator/build dist *.egg-info \
		simulator/*.egg-info daemon/muster/base/*.so

# These write files that are committed.

update-client: $(TEST_PACKAGES)
	@$(BIN)/python scripts/client_methods.py

update-deviations: $(TEST_PACKAGES)
	@$(BIN)/python scripts/deviations.py

update-locks:
	@[ -x $(BIN)/uv ] || $(MAKE) --no-print-directory install
	@VENV="$(VENV)" sh scripts/update-locks $(ARGS)

update-recording: $(RUNTIME)
	@$(BIN)/python scripts/record_failover.py

update-screenshot: $(TEST_PACKAGES)
	@$(TOOLS) $(BIN)/python scripts/screenshot.py
