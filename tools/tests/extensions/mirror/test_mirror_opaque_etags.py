"""The mirror with a target whose ETags are not MD5s, so that objects of one size look alike."""

import re
import shutil

import pytest

from support.mirrors import ENABLED, Answered, Asked, Pair, Provider, error, history, next_second
from support.servers import wait_until

QUOTED_MD5 = r'(?:(?<=")|(?<=&quot;))[0-9a-f]{32}(?="|&quot;)'


def encrypted(provider: Provider, asked: Asked) -> Answered:
    """Forward a request, as if the target used SSE-KMS."""

    def reverse(text: str) -> str:
        return re.sub(QUOTED_MD5, lambda found: found[0][::-1], text)

    headers = {name: reverse(text) for name, text in asked.headers.items()}
    answered = provider.forward(asked._replace(headers=headers))
    headers = {name: reverse(text) for name, text in answered.headers.items()}
    headers["x-amz-server-side-encryption"] = "aws:kms"
    return answered._replace(headers=headers, body=reverse(answered.body.decode()).encode())


@pytest.mark.slow
@pytest.mark.parametrize("step", ["move", "fail back"])
def test_an_object_written_while_its_predecessor_was_sent_is_not_taken_for_it(
    pair: Pair, step: str
) -> None:
    provider = pair.provider()

    def answer(asked: Asked) -> Answered:
        if asked.body == b"old":
            pair.here.put("k", b"new").ok()
        return error(507, "Full") if asked.body == b"new" else encrypted(provider, asked)

    provider.answer = answer
    pair.start_first(url=provider.url)
    pair.settle()
    pair.here.put("k", b"old").ok()
    pair.first.wait_for_line("cannot replicate 'photos/k'")
    pair.first.stop()
    provider.answer = lambda asked: encrypted(provider, asked)
    if step == "move":
        shutil.move(pair.folder / "first", pair.folder / "previous")
        shutil.copytree(pair.folder / "previous", pair.folder / "first")
        pair.start_first(url=provider.url)
        wait_until(lambda: (found := pair.report())["differences"] or found["caught_up"])
        assert pair.report()["different_keys"] == ["photos/k"]
    else:
        shutil.rmtree(pair.folder / "first/.mirror")
        (pair.folder / "first/photos/earlier").touch()  # it shows that the ETags are opaque
        pair.start_first("--mirror-overwrite", url=provider.url)
        wait_until(lambda: pair.report()["caught_up"])
        assert pair.there.get("k").body == b"new"


@pytest.mark.slow
def test_a_resync_sends_all_versions_of_one_size_after_an_outage(pair: Pair) -> None:
    pair.start_alone()
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    for body in (b"1", b"2", b"3"):
        pair.here.put("k", body).ok()
    pair.first.stop()
    next_second()
    provider = pair.provider()
    is_offline = []

    def answer(asked: Asked) -> Answered:
        if asked.body == b"2":
            is_offline.append(True)
        return error(503, "ServiceUnavailable") if is_offline else encrypted(provider, asked)

    provider.answer = answer
    pair.start_first(url=provider.url)
    wait_until(lambda: pair.report()["online"] is False)
    provider.answer = lambda asked: encrypted(provider, asked)
    wait_until(lambda: pair.report()["caught_up"])
    assert history(pair.there, "k") == [b"1", b"2", b"3"]
