"""Write users, groups, policies and service accounts into a volume, in MinIO's format."""

import base64
import json

from support.minio_policies import policy_of
from support.real_minio import SECRET


class OldAccounts:
    def __init__(self, old):
        self.old = old

    def put(self, path, value):
        data = value if isinstance(value, bytes) else json.dumps(value).encode()
        self.old.put(f".minio.sys/config/iam/{path}", data)

    def policy(self, name, *statements):
        self.put(f"policies/{name}/policy.json", {"Version": 1, "Policy": policy_of(statements)})

    def user(self, name, policies="", status="on"):
        fields = {"secretKey": SECRET, "expiration": "0001-01-01T00:00:00Z", "status": status}
        self.put(f"users/{name}/identity.json", {"version": 1, "credentials": fields})
        if policies:
            self.put(f"policydb/users/{name}.json", {"policy": policies})

    def group(self, name, policies, *members, status="enabled"):
        self.put(f"groups/{name}/members.json", {"status": status, "members": members})
        self.put(f"policydb/groups/{name}.json", {"policy": policies})

    def service_account(self, name, parent, *statements, **changes):
        claims = {"sa-policy": "embedded-policy" if statements else "inherited-policy"}
        claims["accessKey"] = name
        if statements:
            text = json.dumps(policy_of(statements))
            claims["sessionPolicy"] = base64.b64encode(text.encode()).decode()
        token = base64.urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip("=")
        fields = {
            "secretKey": SECRET, "sessionToken": f"e30.{token}.proof", "parentUser": parent,
            "expiration": "1970-01-01T00:00:00Z", "status": "on",
        }  # fmt: skip
        self.put(f"service-accounts/{name}/identity.json", {"credentials": fields | changes})
