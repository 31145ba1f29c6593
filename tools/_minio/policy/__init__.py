"""MinIO's dialect of the policy language.

policies.py            parses the policies of users
differences.py         the tables of MinIO's actions and condition values
decisions.py           gives a request MinIO's names, for server/policy/evaluation.py
statements.py          what the statements of a policy on a volume apply to
roles.py               the role that a user's policies cover
dialect.py             rewrites statements that would allow more in zs3
imported_policies.py   versions and client addresses, as MinIO's bucket policies saw them
"""
