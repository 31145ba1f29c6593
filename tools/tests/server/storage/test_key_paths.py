"""Two keys never share a file, and no name leaves its bucket, whoever passes it to the store.

The tests call the store directly, with generated names. .ci/platforms also runs them under Wine."""

import contextlib
import random
import sys
from pathlib import Path

import pytest

import zs3
from support.marks import seeds
from support.stores import body_of
from zs3_tools.server.storage.store import ServerStore

# Each group has names that a file system, or zs3's own encodings, could mistake for each other.
LOOKALIKES = [
    ["a", "A", "a.", "a ", "a\0", "a:b", "a::$DATA", "a\\", ".\\a"],
    ["a/b", "a\\b", "a//b", "a/./b", "a/c/../b", "a+2Fb", "a%2Fb", "a/B", "a/b/"],
    ["ä", "Ä", "a\u0308", "\u201bC3\u201bA4", "\u201bc3\u201ba4", "\udcc3\udca4", "\udcc3\u201bA4"],
    ["\u201bE4", "\udce4", "\u201bE2\u201b80\u201b9BE4", "\u201be4", "\u201bE4\u201bE4"],
    ["", ".", "..", "...", ".. ", "\u201b2E\u201b2E", "!", "!!", ".zs3-tmp"],
    ["../other/k", "..\\other\\k", "../../outside/k", "..\\..\\outside\\k", "..\\..\\..\\new"],
    ["NUL", "nul", "nul.txt", "CON", "longfilename.txt", "LONGFI~1.TXT", "n" * 255, "n" * 256],
]
INVALID_BUCKETS = [
    "", ".", "..", "../outside", "..\\outside", "bucket/../other", "other/", "OTHER", "other.",
    ".meta", ".keys", ".versions/..", ".keys/../other", ".uploads/../other", "../new",
]  # fmt: skip
REJECTIONS = (zs3.S3Error, UnicodeEncodeError)  # a key with a surrogate is not text
KINDS = ["full", "versioned"]
if sys.platform != "win32":  # Windows needs the full server
    KINDS.append("lone")


def snapshot(top: Path) -> dict[Path, bytes | None]:
    """Return the files and directories that requests for `bucket` must not change."""
    paths = [*top.glob("*"), *top.glob("data/[!.]*")]
    paths += [*top.glob("outside/**/*"), *top.glob("data/other/**/*")]
    return {path: path.read_bytes() if path.is_file() else None for path in paths}


@contextlib.contextmanager
def guarded_store(kind: str, top: Path):
    """Yield a store with the bucket `bucket`, and then check that its neighbors are unchanged."""
    store_class = zs3.FileStore if kind == "lone" else ServerStore
    for name in ("outside", "data/other"):
        (top / name).mkdir(parents=True)
        (top / name / "k").write_bytes(b"private")
    with contextlib.closing(store_class(str(top / "data"))) as store:
        store.create_bucket("bucket")
        if kind == "versioned":
            store.versions.set_state("bucket", zs3.ENABLED)
        before = snapshot(top)
        yield store
    assert snapshot(top) == before


def read(store: zs3.Store, key: str, bucket: str = "bucket") -> bytes | None:
    """Return an object's content, or None if it is missing or its name is rejected."""
    try:
        info, content = store.open_object(bucket, key)
    except REJECTIONS:
        return None
    with contextlib.closing(content):
        return b"".join(map(bytes, content.chunks(0, info.size)))


def listed(store: zs3.Store, prefix: str = "", bucket: str = "bucket") -> list[str]:
    return [info.key for info in store.scan(bucket, prefix, "", "")]


def is_text(key: str) -> bool:
    return not any("\ud800" <= character <= "\udfff" for character in key)


def is_valid(key: str) -> bool:
    """Return whether the full server promises to store a key."""
    return is_text(key) and key != "" and {".", ".."}.isdisjoint(key.split("/"))


def add_latin1_files(directory: Path) -> dict[str, bytes]:
    """Create files whose names are not UTF-8, as old programs do, and return them as objects."""
    (directory / "\udce4\udce4").mkdir()
    (directory / "\udce4\udce4/ä").write_bytes(b"nested")
    (directory / "\udce4").write_bytes(b"plain")
    return {"\u201bE4\u201bE4/ä": b"nested", "\u201bE4": b"plain"}


def change(store: zs3.Store, model: dict[str, bytes], key: str, content: bytes | None) -> None:
    """Write or delete an object, in the store and in the model."""
    try:
        if content is None:
            store.delete_object("bucket", key, zs3.NO_CONDITION)
            model.pop(key, None)
        else:
            store.put_object("bucket", key, body_of(content), {}, zs3.NO_CONDITION)
            model[key] = content
    except (*REJECTIONS, OSError):
        if is_valid(key):
            raise


def check_lookalikes(kind: str, seed: int, top: Path) -> None:
    """Write and delete similar keys. The bucket must behave like a dictionary."""
    rng = random.Random(seed)
    groups = LOOKALIKES
    if kind == "lone":  # its keys come only from requests, which are UTF-8
        groups = [list(filter(is_text, group)) for group in groups]
    with guarded_store(kind, top) as store:
        has_raw_names = sys.platform == "linux" and kind != "lone"
        model = add_latin1_files(top / "data/bucket") if has_raw_names else {}
        for group in rng.sample(groups, len(groups)):
            other = rng.choice(rng.choice(groups))
            for form in ("{}", rng.choice([other + "/{}", "{}/" + other, "\u201bE4\u201bE4/{}"])):
                keys = [form.format(name) for name in group]
                steps = [(key, rng.randbytes(8)) for key in keys]
                steps += [(key, None) for key in rng.sample(keys, 4)]
                for key, content in rng.sample(steps, len(steps)):
                    assert read(store, key) == model.get(key), ascii(key)
                    change(store, model, key, content)
                assert [read(store, key) for key in keys] == list(map(model.get, keys)), ascii(keys)
                for prefix in ("", "../other/", rng.choice(sorted(model))[:-1]):
                    assert listed(store, prefix) == sorted(k for k in model if k.startswith(prefix))
        assert {key: read(store, key) for key in model} == model


@pytest.mark.parametrize("seed", seeds(5))
@pytest.mark.parametrize("kind", KINDS)
def test_two_keys_never_share_a_file_and_no_key_leaves_its_bucket(kind, seed, tmp_path):
    check_lookalikes(kind, seed, tmp_path)


@pytest.mark.parametrize("kind", KINDS)
def test_an_invalid_bucket_name_is_rejected(kind, tmp_path):
    with guarded_store(kind, tmp_path) as store:
        for bucket in INVALID_BUCKETS:
            assert read(store, "k", bucket) is None, bucket
            for call, *arguments in (
                (store.stat_bucket,),
                (store.create_bucket,),
                (store.delete_bucket,),
                *([] if kind == "lone" else [(store.upload_ids,)]),  # there, it is only a prefix
                (lambda name: listed(store, "", name),),
                (store.put_object, "k", body_of(b"new"), {}, zs3.NO_CONDITION),
                (store.delete_object, "k", zs3.NO_CONDITION),
            ):
                with pytest.raises(zs3.S3Error):
                    call(bucket, *arguments)
