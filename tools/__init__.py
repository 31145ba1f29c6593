"""Everything in zs3 besides its two modules. This directory is the package zs3_tools.

README.md has the map. pytest imports this package in every test suite on the machine, so nothing
is imported here.
"""
