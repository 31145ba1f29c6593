"""Generate the one-line mistakes that weaken a function: a missing step, condition or lock."""

from __future__ import annotations

import ast
import copy
import re
import textwrap
from collections import Counter
from collections.abc import Iterator

from planted_bugs.coverage import headline
from planted_bugs.sources import Mutant, definitions, original

BOUNDARIES: dict[type[ast.cmpop], type[ast.cmpop]] = {
    ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt,
}  # fmt: skip
OPPOSITES = {"min": "max", "max": "min", "any": "all", "all": "any"}
LOGGING = re.compile(r"LOG\.|warn_once\(")

# The names of the safeguards: flushes, locks and permission checks.
FLUSH = r"f?sync\w*|flush(ed)?|checkpoint"
LOCK = (
    r"(?<!cannot_)(?<!object_)lock|(?<=_)locks(?=\[)|lock_file|flock|flocked|log\.changed"
    r"|draining|handing_over|making|publishing|CONFIGURING|DERIVING|RELOADING"
)
CHECK = (
    r"may|authorize\w*|authenticate|guard|require_owner|check_signature\w*"
    r"|check_(again|allowed|client|enforced|host|public_acl|read|skew|writable)"
)
DENIAL = r"AccessDenied|ExpiredToken|InvalidAccessKeyId|InvalidToken|SignatureDoesNotMatch"
# The functions that return whether a client has a permission.
PREDICATE = re.compile(
    r"([\w.]*\.)?(may|may_(grant|know|list|listen|read|reveal|see_writers)|(\w+_)?allows?"
    r"|allows_every\w+|allow_(batch|version)|is_(acl_admin|allowed|root)|accepts|compare_digest)"
)
# The changes by `variants` that remove a safeguard.
SAFEGUARD = re.compile(
    rf"without `(([\w.]*[._])?({FLUSH}|{LOCK}|{CHECK})[(\[`]|raise S3Error\('({DENIAL})')"
)


def expression(text: str) -> ast.expr:
    return ast.parse(text, mode="eval").body


def disarmed(node: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Like `variants`, for the safeguards that are only a part of a statement."""
    match node:
        case ast.Return(ast.Call(ast.Attribute(attr="_flush"), [path])):
            yield f"no flush of `{headline(path)}`", ast.Return(path)
        case ast.Call(function, arguments, keywords):
            name = headline(function)
            if PREDICATE.fullmatch(name):
                yield f"granted `{headline(node)[:70]}`", ast.Constant(True)
            if name.endswith(".acquire"):
                yield (
                    f"no lock on `{name.removesuffix('.acquire')}`",
                    expression(f"{name}(False) or True"),
                )
            if name.endswith("flocked"):
                unlocked = [arguments[0], expression("__import__('fcntl').LOCK_UN")]
                yield f"no lock on `{headline(arguments[0])}`", ast.Call(function, unlocked, [])
            for at, argument in enumerate(arguments):
                others = arguments[:at] + arguments[at + 1 :]
                if others and re.fullmatch(r"(\w+\.)*(sync|flush)", name) and "disk" not in name:
                    yield (
                        f"no flush of `{headline(argument)}`",
                        ast.Call(function, others, keywords),
                    )
                elif re.fullmatch(r"(\w+\.)*(sync|flush)", headline(argument)):
                    others.insert(at, expression("lambda *_: None"))
                    yield f"no flush in `{name}`", ast.Call(function, others, keywords)


def variants(node: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield a description and a replacement for each mistake in the node itself."""
    match node:
        case (
            ast.Expr(ast.Call() | ast.YieldFrom())
            | ast.Assign([ast.Attribute() | ast.Subscript()])
            | ast.AugAssign()
            | ast.Raise()
        ):
            yield f"without `{headline(node)[:70]}`", ast.Pass()
        case ast.If(test, body, otherwise) if (
            len(body) > 1 or otherwise or not any(variants(body[0]))
        ):
            yield f"never `{headline(test)}`", ast.If(ast.Constant(False), body, otherwise)
        case ast.IfExp(test, value, other):
            yield f"always `{headline(test)}`", value
            yield f"never `{headline(test)}`", other
        case ast.With(items, body):
            for item in items:
                rest = [each for each in items if each is not item]
                if not item.optional_vars and "suppress" not in headline(item):
                    block = ast.With(rest, body) if rest else ast.If(ast.Constant(True), body, [])
                    yield f"without `{headline(item)}`", block
        case ast.BoolOp(operator, values):
            for value in values:
                others = [each for each in values if each is not value]
                yield f"without `{headline(value)}`", ast.BoolOp(operator, others)
        case ast.Compare(left, operators, right):
            for at, comparison in enumerate(operators):
                if boundary := BOUNDARIES.get(type(comparison)):
                    new = ast.Compare(
                        left, [*operators[:at], boundary(), *operators[at + 1 :]], right
                    )
                    yield f"with `{headline(new)}`", new
        case ast.Call(ast.Name(name), arguments, keywords) if name in OPPOSITES:
            call = ast.Call(ast.Name(OPPOSITES[name]), arguments, keywords)
            yield f"with `{headline(call)[:70]}`", call
        case ast.Return(ast.Constant(bool(result))):
            yield f"with `return {not result}`", ast.Return(ast.Constant(not result))


def walk(parent: ast.AST, statement: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    """Yield each node below `parent` with its statement, except for the texts of messages."""
    for node in ast.iter_child_nodes(parent):
        inner = node if isinstance(node, ast.stmt) else statement
        if not (isinstance(node, ast.Expr) and LOGGING.match(headline(node))):
            yield node, inner
            if not isinstance(node, ast.Raise):
                yield from walk(node, inner)


def decides_access(function: ast.FunctionDef) -> bool:
    """Return whether a function is a permission check, so that each of its conditions matters."""
    errors = (headline(node) for node in ast.walk(function) if isinstance(node, ast.Raise))
    return bool(PREDICATE.fullmatch(function.name) or re.search(DENIAL, " ".join(errors)))


def mutants(file: str, name: str, only_safeguards: bool) -> Iterator[Mutant]:
    """Yield the mutants of a function."""
    function = copy.copy(definitions(original(file))[name])
    if not isinstance(function, ast.FunctionDef):
        return
    function.decorator_list = []
    only_safeguards = only_safeguards and not decides_access(function)
    seen = Counter[str]()
    for node, statement in walk(function, function):
        found = [each for each in variants(node) if not only_safeguards or SAFEGUARD.match(each[0])]
        for change, replacement in (*found, *disarmed(node)):
            seen[change] += 1
            number = f" ({seen[change]})" if seen[change] > 1 else ""
            changed = ast.fix_missing_locations(copy.deepcopy(function, {id(node): replacement}))
            text = textwrap.indent(ast.unparse(changed), " " * function.col_offset) + "\n"
            yield Mutant(file, name, text, change + number, headline(statement))
