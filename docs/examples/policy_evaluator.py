"""How S3 decides who may do what. This file continues docs/reading.md.

A request asks for an action on a resource. A GET or HEAD of an object is s3:GetObject on
BUCKET/KEY, and each step of an upload is s3:PutObject. A copy needs the first action on its source,
and the second on its destination. Listing is s3:ListBucket on BUCKET, which BUCKET/* doesn't match.
With a version ID, reading is s3:GetObjectVersion, and deleting is s3:DeleteObjectVersion.

A bucket policy's statement applies if its principal, action, resource and all conditions match. The
principal * includes anonymous clients. In a pattern, * also matches slashes. The order of
statements doesn't change the decision:

1. If a Deny applies, the request fails.
2. Otherwise, one grant is enough: an Allow that applies, the client's role, or a public ACL.
3. Otherwise, it fails.

A missing object is NoSuchKey only for a client that may list the bucket, and otherwise
AccessDenied. In zs3, an admin can always read, replace or delete the policy.

`facts` has the request's condition keys, such as s3:prefix. This evaluator raises an error for
variables and for other operators, because skipping them could hide a Deny. The real evaluator is
tools/server/policy/evaluation.py, and tools/server/features/access_decisions.py adds the roles.
"""

from fnmatch import fnmatchcase

ROLES = {"admin": "*", "reader": ["s3:Get*", "s3:List*"], "anyone": []}
ROLES["writer"] = [
    *ROLES["reader"],
    "s3:PutObject*",
    "s3:DeleteObject",
    "s3:DeleteObject*Tagging",
    "s3:AbortMultipartUpload",
]

# Anyone may read the text files, but nobody, not even the admin, may read the to-do list. The Deny
# has to be as wide as the Allow. With only s3:GetObject, a version ID would still reach the list.
EXAMPLE = [
    {
        "Effect": "Allow",
        "Principal": "*",
        "Action": "s3:Get*",
        "Resource": "arn:aws:s3:::notes/*.txt",
    },
    {
        "Effect": "Deny",
        "Principal": "*",
        "Action": "s3:Get*",
        "Resource": "arn:aws:s3:::notes/todo*",
    },
]


def like(text, pattern):  # only * and ? are special
    return fnmatchcase(text, pattern.replace("[", "[[]"))


def like_any_case(text, pattern):
    return like(text.lower(), pattern.lower())


def is_user(user, principal):  # an access key, or an ARN that ends with it
    return principal.rpartition(":user/")[2] in ("*", user)


def matches(text, patterns, test=like):
    return any(test(text, each) for each in ([patterns] if isinstance(patterns, str) else patterns))


def holds(operator, found, wanted):
    tests = {"StringLike": like, "StringEquals": str.__eq__, "Bool": like_any_case}
    test = tests[operator.replace("Not", "").removesuffix("IfExists")]
    if found is None:
        return "Not" in operator or "IfExists" in operator
    return matches(found, wanted, test) != ("Not" in operator)


def applies(statement, user, action, resource, facts):
    if "${" in str(statement):
        raise NotImplementedError("policy variables")
    for name, text, test in (
        ("Action", action, like_any_case),
        ("Resource", f"arn:aws:s3:::{resource}", like),
    ):
        patterns = statement.get(name) or statement[f"Not{name}"]
        if matches(text, patterns, test) != (name in statement):
            return False
    principal = statement["Principal"]
    facts = {key.lower(): value for key, value in facts.items()}
    return (principal == "*" or matches(user, principal["AWS"], is_user)) and all(
        holds(operator, facts.get(key.lower()), wanted)
        for operator, tests in statement.get("Condition", {}).items()
        for key, wanted in tests.items()
    )


def decide(statements, role, *request):  # user, action, resource, facts
    found = [each for each in statements if applies(each, *request)]
    for each in found:
        if each["Effect"] == "Deny":
            return f"denied by statement {statements.index(each) + 1}"
    return "allowed" if found or matches(request[1], ROLES[role]) else "no grant"


if __name__ == "__main__":
    print(decide(EXAMPLE, "admin", "root", "s3:GetObject", "notes/todo.txt", {}))
