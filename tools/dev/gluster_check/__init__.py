"""The parts of check_gluster.py."""
