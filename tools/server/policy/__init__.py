"""The policy language (IAM "JSON policy elements"), for bucket policies and session policies.

parser.py makes the statements of statements.py from JSON, and evaluation.py applies them to the
request that context.py describes. ../features/access_decisions.py adds roles and ACLs.
"""
