"""Change a valid text, JSON document or XML document a little, in ways that break parsers.

Text is Unicode. A surrogate such as \\udcff stands for a byte that is not valid UTF-8."""

import copy
import json
import re
import xml.etree.ElementTree as ET
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any

NUMBERS = [
    "0", "-1", "-0", "+1", "1.5", "1e999", "NaN", "Infinity", "0x10", "1_0", "²", "٣", "10001",
    str(2**31), str(2**63), str(2**64), "9" * 18, "9" * 400, "9" * 5000,
]  # fmt: skip
DATES = [
    "0000-00-00T00:00:00Z", "0001-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59", "2030",
    "2030-02-30T00:00:00Z", "2030-W01-1", "00010101T000000Z", "99991231T235960Z",
    "Sun, 06 Nov 99999 08:49:37 GMT", "Sun, 06 Nov 1994 08:49:37 +9999", "6 Nov 1 , :",
]  # fmt: skip
SYMBOLS = [
    *" \t\r\n\0\x7f\x85\u2028\ufeff\uffff\udcffé€İß😀*?.,:;=&+%/\\\"'<>[]{}()$#@-",
    "", "\r\n", "..", "/../", "//", "%00", "%ff", "%0d%0a", "%2f", "%s", "{0}", "${", "${*}",
    "${aws:username}", "${s3:prefix, 'a'}", "[!", "[z-a]", "]]>", "&#0;", "<a>", "null", "true",
    "::1", "::ffff:0:0/96", "fe80::1%1", "0.0.0.0/0", "_zs3", ".meta", "zs3-found", "!!",
]  # fmt: skip
WORDS = [*NUMBERS, *DATES, *SYMBOLS]
# Lengths around the limits of names, object keys, session policies, policies and request heads.
LENGTHS = [3, 64, 256, 1025, 1900, 7000, 14_000]


def to_bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def repeated(rng: Random, unit: str) -> str:
    """Return a long run, on which a regular expression that backtracks takes very long."""
    return unit * (rng.choice(LENGTHS) // max(len(unit), 1))


def mutate_text(rng: Random, text: str) -> str:
    start = rng.choice([0, len(text), rng.randint(0, len(text))])
    end = min(start + rng.choice([1, 2, 8]), len(text))
    before, middle, after = text[:start], text[start:end], text[end:]
    match rng.randrange(8):
        case 0:
            return rng.choice(WORDS)
        case 1:
            return before + rng.choice(SYMBOLS) + middle + after
        case 2:
            return before + rng.choice(WORDS) + after
        case 3:
            return rng.choice([before, before + after, text.swapcase()])
        case 4:
            return before + repeated(rng, middle) + after
        case 5:
            return before + rng.choice(SYMBOLS) + repeated(rng, rng.choice(SYMBOLS)) + after
        case 6:
            return before + rng.choice(["${", '"', "a"]) + repeated(rng, " ") + after
    if numbers := list(re.finditer("[0-9]+", text)):
        number = rng.choice(numbers)
        return text[: number.start()] + rng.choice(NUMBERS) + text[number.end() :]
    return text + rng.choice(NUMBERS)


def mutate_bytes(rng: Random, data: bytes) -> bytes:
    return to_bytes(mutate_text(rng, data.decode(errors="surrogateescape")))


def mutate_fields(rng: Random, fields: dict[str, str], others: dict[str, str]) -> None:
    """Change, rename or remove a header, a parameter or a form field, or add one of `others`."""
    name = rng.choice([*fields]) if fields else ""
    choice = rng.randrange(10) if fields else 0
    if choice < 3:
        name = rng.choice([*others])
        fields[name] = mutate_text(rng, others[name]) if choice < 2 else others[name]
    elif choice == 3:
        del fields[name]
    elif choice == 4:
        fields[mutate_text(rng, name)] = fields.pop(name)
    else:
        fields[name] = mutate_text(rng, fields[name])


# --- JSON ---

RAW = "a placeholder for text that json.dumps cannot write"


def nested_json(rng: Random) -> str:
    """Return deeply nested JSON, perhaps after a string that misleads a count of brackets."""
    depth = rng.choice([90, 900, 1500, 5000, 7300, 9000, 9500, 11_000])
    opening, closing = rng.choice([("[", "]"), ("[", ""), ("[", ""), ('{"":', "}")])
    decoy = json.dumps(rng.choice(["", '"', "\\"]) + "]" * rng.choice([0, depth, depth]))
    return f"[{decoy},{opening * depth}0{closing * depth}]"


def places(container: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the container and the index of each value in a JSON document."""
    for index in container if isinstance(container, dict) else range(len(container)):
        yield container, index
        if isinstance(container[index], dict | list):
            yield from places(container[index])


def mutate_json(rng: Random, text: str) -> str:
    if rng.random() < 0.1:
        return nested_json(rng)  # alone, because a document has a limit on its size
    top = [json.loads(text)]
    everywhere = list(places(top))
    container, index = rng.choice(everywhere)
    value = container[index]
    choice = rng.randrange(10)
    if choice < 4 and isinstance(value, str):
        container[index] = mutate_text(rng, value)
    elif choice == 4 and isinstance(index, str):
        container[mutate_text(rng, index)] = container.pop(index)
    elif choice == 5 and container is not top:
        del container[index]
    elif choice == 6:
        other, other_index = rng.choice(everywhere)
        container[index] = copy.deepcopy(other[other_index])
    elif choice == 7:
        container[index] = RAW
    elif choice == 8:
        return mutate_text(rng, text)
    else:
        wrong_types = [None, True, 1.5, -1, 10**30, "", "\ud800", [], {}, [value], {"": value}]
        container[index] = rng.choice([*wrong_types, [value] * 200])
    raw = rng.choice([nested_json(rng), nested_json(rng), rng.choice(NUMBERS)])
    return json.dumps(top[0]).replace(json.dumps(RAW), raw)


# --- XML ---

ENTITIES = '<!DOCTYPE a [<!ENTITY e0 "text">{}]>'.format(
    "".join(f'<!ENTITY e{level + 1} "{f"&e{level};" * 10}">' for level in range(9))
)


def mutate_tree(rng: Random, root: ET.Element, others: Sequence[str]) -> None:
    pairs = [(parent, child) for parent in root.iter() for child in parent]
    parent, child = rng.choice(pairs) if pairs else (root, ET.SubElement(root, "Rule"))
    stranger = rng.choice([*ET.fromstring(rng.choice(others)).iter()])
    match rng.randrange(10):
        case 0:
            parent.remove(child)
        case 1:
            parent.extend([child] * rng.choice([1, 1, 11, 1001]))
        case 2:
            rng.choice([parent, child]).append(stranger)
        case 3:
            child.tag = rng.choice([stranger.tag, f"x:{child.tag}", "x:", f"{child.tag}é"])
        case 4:
            child.clear()
        case _:
            leaf = rng.choice([node for node in child.iter() if not len(node)])
            leaf.text = mutate_text(rng, leaf.text or "")


def mutate_xml(rng: Random, text: str, others: Sequence[str]) -> bytes:
    """Return a changed document, which may have elements from the documents `others`."""
    root = ET.fromstring(text)
    mutate_tree(rng, root, others)
    text = ET.tostring(root, encoding="unicode")
    encoding = rng.choice(["utf-16", "utf-16-le", "utf-32", "cp1252", "utf-7", "shift_jis"])
    match rng.randrange(25):
        case 0:
            text = mutate_text(rng, text)
        case 1:
            depth = rng.choice([5, 2000, 49_000])
            text = text.replace("</", "<a>" * depth + "</a>" * depth + "</", 1)
        case 2:
            text = ENTITIES + text.replace("</", "&e9;</", 1)
            return text.encode(rng.choice(["utf-8", encoding]), "replace")
        case 3:
            return f'<?xml version="1.0" encoding="{encoding}"?>{text}'.encode(encoding, "replace")
    return to_bytes(text)
