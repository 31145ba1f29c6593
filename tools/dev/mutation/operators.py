"""Generate the one-line mistakes that weaken a function: a missing step, condition or lock."""

from __future__ import annotations

import ast
import copy
import re
import textwrap
from collections import Counter
from collections.abc import Iterator

from mutation.coverage import headline
from mutation.sources import Mutant, definitions, original

BOUNDARIES: dict[type[ast.cmpop], type[ast.cmpop]] = {
    ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt,
}  # fmt: skip
OPPOSITES = {"min": "max", "max": "min", "any": "all", "all": "any"}
LOGGING = re.compile(r"LOG\.|warn_once\(")
# The changes that remove a flush, a lock or a permission check.
SAFEGUARD = re.compile(
    r"without `([\w.]*[._])?(f?sync\w*|flush(ed)?|lock|lock_file|flock|flocked|authorize|may)[(`]"
)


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


def mutants(file: str, name: str, only_safeguards: bool) -> Iterator[Mutant]:
    """Yield the mutants of a function."""
    function = copy.copy(definitions(original(file))[name])
    if not isinstance(function, ast.FunctionDef):
        return
    function.decorator_list = []
    seen = Counter[str]()
    for node, statement in walk(function, function):
        for change, replacement in variants(node):
            if only_safeguards and not SAFEGUARD.match(change):
                continue
            seen[change] += 1
            number = f" ({seen[change]})" if seen[change] > 1 else ""
            changed = ast.fix_missing_locations(copy.deepcopy(function, {id(node): replacement}))
            text = textwrap.indent(ast.unparse(changed), " " * function.col_offset) + "\n"
            yield Mutant(file, name, text, change + number, headline(statement))
