"""The parts of check_networks.py."""
