"""What the metrics extension measures. This package is private."""
