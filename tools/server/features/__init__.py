"""One file for each S3 feature that the lone zs3.py lacks.

A file defines operations, and steps that take part in other operations. ../assembly.py adds them.
"""
