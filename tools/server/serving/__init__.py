"""The running server: its connections, its own paths, its log, its status and its web console.

connections.py has the threads, and status_report.py collects the facts for `zs3 status`.
"""
