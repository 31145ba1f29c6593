"""Find definitions in source files, and change them in a scratch copy of the project."""

import ast
import contextlib
import functools
import gc
import importlib.util
import marshal
import re
import shutil
import struct
import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parents[3]
# Prettier begins and ends each function of the console's scripts in the first column.
SCRIPT_FUNCTION = re.compile(r"^(?:async )?function\*? (\w+)\(.*?^}\n", re.MULTILINE | re.DOTALL)


def copy_project(target: Path) -> None:
    """Copy the project, without its history and its build directory."""
    ignored = shutil.ignore_patterns(".git", "build", "node_modules", ".*_cache")
    shutil.copytree(ROOT, target, ignore=ignored, dirs_exist_ok=True)


def named_statements(body: list[ast.stmt], prefix: str = "") -> Iterator[tuple[str, ast.stmt]]:
    """Yield the functions, methods and constants in `body`, with their qualified names."""
    for node in body:
        match node:
            case ast.ClassDef(name):
                yield from named_statements(node.body, f"{prefix}{name}.")
            case (
                ast.FunctionDef(name) | ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name))
            ):
                yield prefix + name, node


@functools.cache
def definitions(source: str) -> dict[str, ast.stmt]:
    """Return a module's definitions by name. Do not change them: they are cached."""
    return dict(named_statements(ast.parse(source).body))


def write_bytecode(path: Path, code: CodeType) -> None:
    """Make Python run `code` when it imports `path`, until that file changes (PEP 552)."""
    status = path.stat()
    header = struct.pack(
        "<4sIII", importlib.util.MAGIC_NUMBER, 0, int(status.st_mtime), status.st_size
    )
    cached = Path(importlib.util.cache_from_source(str(path)))
    cached.parent.mkdir(exist_ok=True)
    cached.write_bytes(header + marshal.dumps(code))


class Mutant(NamedTuple):
    """A definition with one bug."""

    file: str
    name: str
    text: str  # the whole changed definition


@functools.cache
def original(file: str) -> str:
    """Return a file's text, as it was before any bug was planted."""
    return (ROOT / file).read_text(encoding="utf-8")


@functools.cache
def original_lines(file: str) -> list[str]:
    return original(file).splitlines(keepends=True)


def script_functions(file: str) -> dict[str, str]:
    """Return the text of each function in a script of the web console."""
    return {found[1]: found[0] for found in SCRIPT_FUNCTION.finditer(original(file))}


def names_in(file: str) -> Collection[str]:
    """Return the names of a file's definitions."""
    return script_functions(file) if file.endswith(".js") else definitions(original(file))


def text_of(file: str, name: str) -> str:
    """Return a definition's text, without decorators."""
    if file.endswith(".js"):
        return script_functions(file)[name]
    node = definitions(original(file))[name]
    return "".join(original_lines(file)[node.lineno - 1 : node.end_lineno])


@contextlib.contextmanager
def planted_in_script(mutant: Mutant) -> Iterator[None]:
    """Plant a bug in a script of the web console, which each server reads when it needs it."""
    path = ROOT / mutant.file
    text = original(mutant.file)
    try:
        path.write_text(text.replace(text_of(mutant.file, mutant.name), mutant.text), "utf-8")
        yield
    finally:
        path.write_text(text, "utf-8")


def with_mutant(mutant: Mutant) -> str:
    """Return the text of a mutant's whole file."""
    node = definitions(original(mutant.file))[mutant.name]
    lines = original_lines(mutant.file)
    return "".join([*lines[: node.lineno - 1], mutant.text, *lines[node.end_lineno :]])


def compiled(file: str, text: str) -> CodeType:
    code: CodeType = compile(text, ROOT / file, "exec")  # inherits `annotations` from this module
    return code


@functools.cache
def original_code(file: str) -> CodeType:
    return compiled(file, original(file))


def find_code(code: CodeType, name: str) -> CodeType:
    """Return the code of a function or method, given the code of its module."""
    for part in name.split("."):
        code = next(each for each in code.co_consts if getattr(each, "co_name", "") == part)
    return code


def replace_code(code: CodeType, old: CodeType, new: CodeType) -> CodeType:
    """Return a module's code with one function replaced, which is far quicker than compiling."""
    if code is old:
        return new
    constants = [
        replace_code(each, old, new) if isinstance(each, CodeType) else each
        for each in code.co_consts
    ]
    return code.replace(co_consts=tuple(constants))


def function_codes(mutant: Mutant) -> tuple[CodeType, CodeType]:
    """Return the original code and the changed code of a mutant's function."""
    old = find_code(original_code(mutant.file), mutant.name)
    owner = mutant.name.rpartition(".")[0]
    text = f"class {owner}:\n{mutant.text}" if owner else mutant.text
    if old.co_freevars:  # the closure has to fit, even if the bug removes super()
        text += "        __class__\n"
    return old, find_code(compiled(mutant.file, "\n" * old.co_firstlineno + text), mutant.name)


@functools.cache
def loaded_functions() -> list[FunctionType]:
    gc.unfreeze()  # or most objects would not be listed
    return [each for each in gc.get_objects() if type(each) is FunctionType]


@contextlib.contextmanager
def planted(mutant: Mutant) -> Iterator[None]:
    """Plant a bug in this process, and in the files from which servers start."""
    assert not (ROOT / ".git").exists(), "bugs belong in a scratch copy"
    if mutant.file.endswith(".js"):
        with planted_in_script(mutant):
            yield
        return
    path = ROOT / mutant.file
    text = with_mutant(mutant)
    with pytest.MonkeyPatch.context() as patch:
        if mutant.name.isupper():
            code = compiled(mutant.file, text)
            for module in list(sys.modules.values()):
                if getattr(module, "__file__", "") == str(path):
                    names = dict(vars(module))
                    exec(mutant.text, names)
                    patch.setattr(module, mutant.name, names[mutant.name])
        else:
            old, new = function_codes(mutant)
            code = replace_code(original_code(mutant.file), old, new)
            for function in loaded_functions():
                if function.__code__ == old:
                    patch.setattr(function, "__code__", new)
        try:
            path.write_text(text, encoding="utf-8")
            write_bytecode(path, code)
            yield
        finally:
            path.write_text(original(mutant.file), encoding="utf-8")
            write_bytecode(path, original_code(mutant.file))
