"""The parts of benchmark.py, and the scripts that measure one subject each."""
