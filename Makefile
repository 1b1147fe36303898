# Two commands for a fresh machine: `make demo` and `make test`. Both install all they need into
# .venv by themselves. `make help` lists the targets with a `##` comment, under the `##@` headings.

# Empty: scripts/install chooses
PYTHON ?=
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/installed

# Only the command line sets these. Some shells export NAME for their own purposes.
NAME :=
ARGS :=
FULL :=
KEY :=
PACKAGES :=
VERSION := 3.14

TOOLS := PATH="$(CURDIR)/$(BIN):$$PATH"
PYTEST := $(TOOLS) $(BIN)/python -m pytest
WITH_TESTKIT := $(TOOLS) PYTHONPATH=tests $(BIN)/python
BENCH := $(TOOLS) $(BIN)/python benchmarks

# $(call option,--seed,SEED) is `--seed 7` if SEED=7, and empty if SEED is not set. So each default
# stands only in the program that has the option.
option = $(if $($2),$1 $($2))

# $(call accept,NAME ARGS) stops make if the command line sets any other variable.
given = $(foreach name,$(.VARIABLES),$(if $(filter command line,$(origin $(name))),$(name)))
unused = $(firstword $(filter-out PYTHON VENV $1,$(given)))
accept = $(if $(unused),$(error $(unused) has no effect on `make $@`. Pass options as \
	ARGS="..."; ARGS=--help lists them))

.PHONY: help install demo tour demo-sabotage test test-all test-rest test-durability test-lowest \
	lint acceptance sim sim-mutants nemesis test-systemd bench rolling soak docs recording deb \
	test-quick test-real-time test-virtual-time screenshot \
	test-python release deviations twin lock clean

help:
	@awk -F ':.*## ' '/^##@ / { print substr($$0, 5) } \
		/^[a-z-]+:.*## / { printf "  %-14s%s\n", $$1, $$2 }' Makefile
	@echo "CONTRIBUTING.md lists more targets."

$(STAMP): requirements.lock pyproject.toml scripts/install daemon/muster/base/syncing.c
	@PYTHON="$(PYTHON)" VENV="$(VENV)" sh scripts/install
	@touch $(STAMP)

##@ Try it

install: $(STAMP) ## create .venv and install muster with its tools

demo: $(STAMP) ## a service and an agent survive the death of their host
	@$(BIN)/muster dev --demo

tour: $(STAMP) ## three daemons, from bootstrap to the loss of their quorum
	@$(BIN)/muster dev --tour

demo-sabotage: $(STAMP)
	@$(BIN)/python scripts/demo_sabotage.py

##@ Test

test: $(STAMP) ## linters and the quick tests, in four minutes: WORKERS=3
	@$(MAKE) --no-print-directory -j2 lint test-quick

# The scheduling of `--dist loadgroup` takes quadratic time, which is too slow for so many tests.
# Reordering would put the failover last, and leave the other workers idle meanwhile.
test-quick: $(STAMP)
	@$(PYTEST) -m "not (slow or thorough)" -n $(or $(WORKERS),3) --dist loadfile \
		--no-loadscope-reorder

test-all: test ## all tests, also with real processes and more seeds
	@$(MAKE) --no-print-directory test-rest

# Tests with real processes mostly wait. The simulations use the CPU time that they leave.
test-rest: $(STAMP)
	@$(MAKE) --no-print-directory -j2 test-real-time test-virtual-time

test-real-time: $(STAMP)
	@$(PYTEST) -m "(slow or thorough) and not virtual_time" -n $(or $(WORKERS),3) --dist loadgroup

test-virtual-time: $(STAMP)
	@$(TOOLS) nice $(BIN)/python -m pytest -m "(slow or thorough) and virtual_time" \
		-n $(or $(WORKERS),2) --dist worksteal --timeout 1800

test-durability: $(STAMP)
	@$(PYTEST) -s tests/integration/test_durability.py tests/simulation/test_crash_states.py

test-lowest: $(STAMP)
	@sh scripts/test-lowest

test-python: $(STAMP)
	@$(call accept,VERSION ARGS)
	@$(TOOLS) sh scripts/test-python $(VERSION) $(ARGS)

lint: $(STAMP) ## ruff, mypy --strict, import contracts
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports --no-cache > .lint-imports.log || (cat .lint-imports.log; exit 1)
	@rm -f .lint-imports.log

sim: $(STAMP) ## random simulations: SEEDS=100 START=7 WITHIN=60 ONLY=raft
	@$(WITH_TESTKIT) scripts/sim.py $(call option,--seeds,SEEDS) $(call option,--start,START) \
		$(call option,--within,WITHIN) $(call option,--only,ONLY)

sim-mutants: $(STAMP) ## check that the simulations find each planted defect
	@$(BIN)/python scripts/sim_mutants.py

nemesis: $(STAMP) ## random faults (root): FOR=10m SEED=7 ONLY=clock FAILOVER=fast
	@$(WITH_TESTKIT) -m nemesis $(call option,--for,FOR) $(call option,--seed,SEED) \
		$(if $(ONLY),--only "$(ONLY)") $(call option,--failover,FAILOVER)

acceptance: $(STAMP) ## real workloads under faults (root): NAME=data FULL=1
	@$(call accept,NAME ARGS FULL)
	@$(WITH_TESTKIT) -m acceptance "$(NAME)" "$(FULL)" $(ARGS)

test-systemd: $(STAMP) ## the Debian package on booted hosts (root): ONLY=debian13
	@$(WITH_TESTKIT) -m systemd $(call option,--only,ONLY)

##@ Measure

bench: $(STAMP) ## list the benchmarks, or run one: NAME=etcd ARGS="--rounds 1"
	@$(call accept,NAME ARGS)
	@$(BENCH) "$(NAME)" $(ARGS)

rolling: $(STAMP) ## rolling restart and upgrade under load: ONLY=restart
	@$(WITH_TESTKIT) scripts/rolling.py $(call option,--only,ONLY)

soak: $(STAMP) ## look for leaks under a steady load: MINUTES=10
	@$(WITH_TESTKIT) scripts/soak.py $(call option,--minutes,MINUTES)

##@ Build

docs: $(STAMP) ## build the manual's site in build/site
	@VENV="$(VENV)" sh scripts/docs

recording: $(STAMP)
	@$(BIN)/python scripts/record_failover.py

screenshot: $(STAMP)
	@$(TOOLS) $(BIN)/python scripts/screenshot.py

deb: $(STAMP) ## build a Debian package in dist/: REVISION=2
	@$(BIN)/python packaging/deb.py $(call option,--revision,REVISION)

release: $(STAMP) ## build and sign all files of a release: KEY=fingerprint
	@$(BIN)/python packaging/release.py --key "$(KEY)" $(call option,--revision,REVISION) \
		$(call option,--packages,PACKAGES)

deviations: $(STAMP)
	@$(BIN)/python scripts/deviations.py

twin: $(STAMP)
	@$(BIN)/python scripts/client_methods.py

lock: $(STAMP)
	@sh scripts/lock

clean: ## remove .venv, caches and what builds left
	rm -rf $(VENV) .mypy_cache .ruff_cache .hypothesis build simulator/build dist *.egg-info \
		simulator/*.egg-info daemon/muster/base/*.so

include scripts/old-targets.mk
