"""What the metrics extension measures, and pages for Prometheus. This package is private."""
