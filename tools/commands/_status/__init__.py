"""The parts of the screen of `zs3 status`. This package is private."""
