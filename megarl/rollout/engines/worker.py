"""One vLLM engine in its own process: `python -m megarl.rollout.engines.worker FD`, with messages over the socket FD.

The worker reads messages between two steps of generation, so requests, aborts and new weights arrive while other
requests are being answered. The process ends with its parent, whatever it is doing.
"""

import os
import select
import socket
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any

from pydantic import ValidationError

from megarl.rollout.engines.adapters import refuse_dual_stream
from megarl.rollout.engines.messages import (
    Abort,
    CallEngine,
    CallWorkers,
    Done,
    FindPort,
    Finished,
    Progress,
    Start,
    StartUpdate,
    Submit,
)
from megarl.rollout.engines.vllm_engine import Engine, describe_error
from megarl.rollout.engines.vllm_process import run_follower, use_node_address
from megarl.rollout.engines.vllm_sealing import seal_engine
from megarl.rollout.weight_sync.transfer import WeightTransferError
from megarl.runtime.libraries.supported import ENGINES, check_libraries
from megarl.runtime.memory import SPARE_BYTES, give_back
from megarl.runtime.messages.streams import lossy_output
from megarl.types import UserError
from megarl.workers.failures import FailureCause, WorkerDied
from megarl.workers.ipc import send_arrays
from megarl.workers.process import parent_connection

PROGRESS_SECONDS = 1.0
# How vLLM rejects its arguments. Subclasses, such as JSONDecodeError, may have a passing cause.
ARGUMENT_ERRORS = (ValueError, ValidationError, TypeError, NotImplementedError, UserError)


class Worker:
    """Handles the trainer's messages and runs the engine's steps of generation."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._engine: Engine | None = None
        self._said = time.monotonic()

    def work(self) -> None:
        """Run until the trainer is gone. Raises any error of generation."""
        while True:
            engine = self._engine
            if engine and engine.can_update:
                self._settle(engine)
                self._carry_out(engine.start_update)
            elif engine and engine.can_step and not self._connection.poll():
                self._step(engine)
            else:
                self._handle(self._connection.recv())

    def _step(self, engine: Engine) -> None:
        for refused in engine.begin():
            self._send(refused)
        if not engine.can_step:
            return
        if finished := engine.step():
            self._send(Finished(finished, engine.busy, engine.take_usage()))
        elif time.monotonic() - self._said > PROGRESS_SECONDS:
            self._send(Progress(engine.tokens(), engine.busy, engine.take_usage()))
        if not engine.can_step:
            give_back(SPARE_BYTES)

    def _settle(self, engine: Engine) -> None:
        if finished := engine.settle():
            self._send(Finished(finished, engine.busy, engine.take_usage()))

    def _handle(self, message: Any) -> None:
        if isinstance(message, FindPort):
            with socket.socket() as unused:
                unused.bind(("", 0))
                return self._send(unused.getsockname()[1])
        if isinstance(message, Start):
            return self._carry_out(lambda: self._start(message))
        engine = self._engine
        assert engine, "Start comes first"
        match message:
            case Submit(requests, sampling, fresh):
                engine.submit(requests, sampling, fresh)
            case Abort(numbers):
                engine.abort(set(numbers))
            case StartUpdate():
                engine.update = message
                if engine.version is None:  # nothing is being generated
                    self._settle(engine)
                    self._carry_out(engine.start_update)
            case CallWorkers(method, arguments):
                self._carry_out(lambda: engine.call_workers(method, arguments))
            case CallEngine(method, named):
                self._settle(engine)
                self._carry_out(lambda: getattr(engine, method)(**named))

    def _start(self, start: Start) -> list[int]:
        check_libraries(*ENGINES)  # this may be another node
        if start.options.get("enable_lora"):
            refuse_dual_stream()
        if start.address:
            use_node_address(start.address)
            seal_engine()
        if start.options.get("node_rank"):
            run_follower(start.options)
        self._engine = Engine(start.options, start.ends, start.manifest)
        return [self._engine.cache_tokens]

    def _carry_out(self, command: Callable[[], list[Any] | None]) -> None:
        """Carry out a command and report the result; then free its memory.

        Raises any error but that of refused or damaged weights: after it, vLLM may not work any more.
        """
        failure, results = None, None
        try:
            results = command()
        except WeightTransferError as error:  # the trainer decides
            failure = type(error)(describe_error(error))
        except (EOFError, ConnectionError) as error:  # of vLLM's own processes, not of the trainer's connection
            raise RuntimeError(describe_error(error)) from error
        self._send(Done(failure, results or []))
        give_back(SPARE_BYTES)

    def _send(self, message: Any) -> None:
        send_arrays(self._connection, message)
        self._said = time.monotonic()


@lossy_output()
def main() -> None:
    connection = parent_connection()
    hung_up = select.poll()
    hung_up.register(connection, select.POLLRDHUP)
    if hung_up.poll(0):  # the parent died during the imports, too early for `end_with_parent`; its Start is still there
        os._exit(0)
    status = 0  # os._exit skips vLLM's own teardown, which can hang when the parent is gone
    try:
        Worker(connection).work()
    except EOFError, BrokenPipeError, ConnectionResetError:  # the parent is gone
        pass
    except Exception as error:
        status = 1
        traceback.print_exc()
        cause = FailureCause.BAD_ARGUMENTS if type(error) in ARGUMENT_ERRORS else FailureCause.LOST
        with suppress(OSError):
            connection.send(WorkerDied(describe_error(error), cause))
    os._exit(status)


if __name__ == "__main__":
    main()
