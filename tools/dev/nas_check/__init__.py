"""The parts of check_nas.py."""
