# Each target does all the set-up it needs on a fresh machine.
.PHONY: help setup demo test test-all docs wheel test-gpu soak studies soak-peers race

# tools/setup.sh puts a CMake there if that of the system is too old.
export PATH := $(CURDIR)/.venv/build-tools:$(PATH)

help:
	@echo "make setup       install system packages and torch, create .venv, and build"
	@echo "make demo        train four learners, kill one, and compare with data-parallel training"
	@echo "make test        run the quick tests of every layer, and one real launch"
	@echo "make test-all    run all tests; SUITE=rest runs what CI adds to make test, and SUITE=slow the others"
	@echo "make docs        build the manual in build/site/"
	@echo "make wheel       leave a wheel in wheelhouse/ for machines without a compiler"
	@echo "make test-gpu    check a machine with GPUs in ten minutes after the build; reports to build/gpu/report.md"
	@echo "make soak        run what CI leaves out and the long tests, which takes hours; reports to build/soak/"
	@echo "make studies     run the measurements and random searches that take hours; reports to build/studies/"
	@echo "make race        as root, race DDP and torchft on slow links; updates docs/results/speed.md"
	@echo "make soak-peers  the same as make race"

setup:
	@tools/setup.sh

demo: setup
	@.venv/bin/diloco demo $(ARGS)

test:
	@tools/run_tests.sh quick $(ARGS)

SUITE = all
test-all:
	@tools/run_tests.sh $(SUITE) $(ARGS)

docs:
	@tools/check_docs.sh

wheel:
	@tools/build_wheel.sh $(ARGS)

test-gpu:
	@$${PYTHON:-python3} tools/test_gpu.py $(ARGS)

soak:
	@tools/setup.sh test
	@.venv/bin/python tools/soak.py $(ARGS)

studies:
	@tools/setup.sh test
	@.venv/bin/python -m benchmarks.studies $(ARGS)

soak-peers: race

race:
	@tools/setup.sh quality
	@benchmarks/peers/setup.sh
	@nice -n -10 .venv/bin/python -m benchmarks.peers.race $(ARGS)
