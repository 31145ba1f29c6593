"""The parts of benchmark.py: load generators, servers, workloads and reports."""
