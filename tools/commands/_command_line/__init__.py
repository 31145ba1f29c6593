"""What a command line names: arguments, a data directory, a server. This package is private."""
