# Each target does all the set-up it needs on a fresh machine. CONTRIBUTING.md explains them.
.PHONY: help setup demo test test-gpu soak soak-peers race

help:
	@echo "make setup  system packages, .venv, torch, build (quick when nothing changed)"
	@echo "make demo   the training run to watch: 4 learners, one of them killed, compared with data-parallel"
	@echo "make test   C++ and Python tests"
	@echo "make test-gpu   every test of a device, and the GPU benchmark, on a machine that has one"
	@echo "make soak   long proofs; writes a report under docs/soak/"
	@echo "make soak-peers   beside torchft and DiLoCo by hand; writes benchmarks/RESULTS-peers.md"
	@echo "make race   time to a fixed loss on slow links, beside DDP and torchft; writes benchmarks/RESULTS-race.md"

setup:
	@tools/setup.sh

demo: setup
	@.venv/bin/diloco demo $(ARGS)

test:
	@tools/run_tests.sh $(ARGS)

test-gpu:
	@tools/test_gpu.sh $(ARGS)

soak: setup
	@.venv/bin/python tools/soak.py $(ARGS)

soak-peers: setup
	@benchmarks/peers/setup.sh
	@.venv/bin/python benchmarks/peers/compare.py $(ARGS)

race: setup
	@benchmarks/peers/setup.sh
	@nice -n -10 .venv/bin/python -m benchmarks.peers.race $(ARGS)
