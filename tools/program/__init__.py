"""The full server as a program: options, extensions, commands and processes.

command_line.py is the entry point, running_servers.py has start(), and interface.py lists the
documented names that are attributes of zs3.
"""
