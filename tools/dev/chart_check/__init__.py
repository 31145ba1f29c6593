"""The parts of check_chart.py."""
