"""The parts of `zs3 run`."""
