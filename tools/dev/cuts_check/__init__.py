"""The parts of check_cuts.py."""
