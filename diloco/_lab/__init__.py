"""The laboratory: simulators, benchmarks, chaos, the demo and the test kit.

It measures and tests the library, and nothing that trains, launches or serves imports it. Users reach it through
`diloco.sim`, `diloco._lab.testing` and the commands in `diloco.cli.lab`.
"""
