"""Runs each step of a generator within a context, which `yield from` cannot do."""

import functools
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

type Step = Callable[[], AbstractContextManager[object]]  # returns the context of the next step
# Takes the arguments of a call, and returns a context for the generator's whole life.
type Life = Callable[..., AbstractContextManager[Step]]


def wrap_generator(function: Callable[..., Any], life: Life) -> Callable[..., Iterator[Any]]:
    """Return a generator function that passes everything to and from the function's generator."""

    @functools.wraps(function)
    def with_steps(*arguments: Any, **keywords: Any) -> Any:
        with life(*arguments) as step:
            generator = function(*arguments, **keywords)
            resume = functools.partial(generator.send, None)
            while True:
                with step():
                    try:
                        item = resume()
                    except StopIteration as end:
                        return end.value
                try:
                    resume = functools.partial(generator.send, (yield item))
                except BaseException as error:  # also GeneratorExit, from close()
                    resume = functools.partial(generator.throw, error)

    return with_steps


def wrap_async_generator(
    function: Callable[..., Any], life: Life
) -> Callable[..., AsyncIterator[Any]]:
    """Like wrap_generator, for an async generator function."""

    @functools.wraps(function)
    async def with_steps(*arguments: Any, **keywords: Any) -> Any:
        with life(*arguments) as step:
            generator = function(*arguments, **keywords)
            # When a loop shuts down, it closes all generators that it knows, in any order. It must
            # not learn of this generator, which would then run its cleanup outside of a step.
            hooks = sys.get_asyncgen_hooks()
            sys.set_asyncgen_hooks(None, lambda _: None)
            resumed = generator.asend(None)
            sys.set_asyncgen_hooks(*hooks)
            while True:
                with step():
                    try:
                        item = await resumed
                    except StopAsyncIteration:
                        return
                try:
                    resumed = generator.asend((yield item))
                except BaseException as error:
                    resumed = generator.athrow(error)

    return with_steps
