"""What launch/torchrun.sh runs on each node: start the ranks, and restart them after a crash, a hang or a lost node.

The first node publishes an Order for each attempt, and a last one with the launch's exit status. The nodes of an
attempt meet in a rendezvous (membership.py) and report how their ranks ended. The first node always takes part, so
rank 0 stays there; it can't be replaced.
"""

import argparse
import logging
import os
import signal
import socket
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import torch
from torch.distributed import DistError, TCPStore

from megarl.run.stopping import TERMINATED
from megarl.run.supervision.health import fault_of_install, fault_of_node
from megarl.run.supervision.membership import (
    FOR_EVER,
    ControlStore,
    Place,
    Round,
    Stopwatch,
    Unreachable,
    is_listening,
    own_address,
)
from megarl.run.supervision.node_ranks import NodeRanks, first_cause
from megarl.run.supervision.restarts import UNAVAILABLE, Restarts
from megarl.run.supervision.suspects import Suspects, mark_faulty
from megarl.runtime.distributed.outcomes import Outcome
from megarl.runtime.distributed.rank import USER_ERROR
from megarl.runtime.distributed.rendezvous import LOOPBACK, LOST_SECONDS, loopback_store
from megarl.runtime.messages.log import fatal, log, reworded
from megarl.runtime.messages.streams import lossy_output
from megarl.runtime.messages.terminal import MAX_LINE, printable, shortened
from megarl.runtime.signals import has_terminal, signals_like_sigterm

LAUNCH, ATTEMPT = "MEGARL_LAUNCH", "MEGARL_ATTEMPT"  # variables of the ranks
POLL_SECONDS = 0.25
START_SECONDS = 900.0  # for all nodes to be started, perhaps by hand
SPARE_SECONDS = 20.0  # a spare leaves a place to the node that had it for so long
SETTLE_SECONDS = 5.0  # after a failure, for a node's ranks to tell their part; twice that for all nodes' reports
END_SECONDS = 30.0  # for ranks to end by themselves when no restart follows


class Order(NamedTuple):
    launch: str
    nodes: int
    host: str  # the first node, for the ranks
    attempt: int = 0
    resume: bool = False
    is_vacant: bool = False  # a node of the previous attempt is gone
    status: int | None = None  # of the launch, when it is over
    benched: Sequence[int] = ()  # nodes that have failed repeatedly; with a status, the one that has ended the launch


class Supervisor:
    """What every node does."""

    store: ControlStore
    order: Order

    def __init__(self, options: argparse.Namespace) -> None:
        self.options, self.node = options, options.node_rank
        self.name = f"node {self.node} ({socket.gethostname()})"
        self.ranks: NodeRanks | None = None
        self.is_stopping, self._had_terminal = False, has_terminal()
        self._variables = dict(os.environ)
        self.install_fault = fault_of_install() if options.allocated_gpus and not options.gpus else None
        self.is_requeued = int(os.environ.get("SLURM_RESTART_COUNT") or 0) > 0
        # After a requeue, a CUDA build has worked with other nodes' drivers.
        self.is_install_untried = not self.is_requeued or torch.version.cuda is None

    def on_signal(self, number: int, _: object) -> None:
        if number == signal.SIGHUP and self._had_terminal and not has_terminal():
            return  # a dropped connection to one node doesn't end the job
        self.is_stopping = True
        if self.ranks:
            self.ranks.send(number)

    def wait_until(self, condition: Callable[[], object], seconds: float = float("inf")) -> bool:
        waited = Stopwatch()
        while not condition():
            if waited.seconds > seconds:
                return False
            time.sleep(POLL_SECONDS)
        return True

    def fault(self, is_spare: bool = False) -> str | None:
        """Check this node's health; if the job has just begun on it, only count its GPUs."""
        options, fault = self.options, None
        if options.gpus < options.allocated_gpus:
            fault = f"only {options.gpus} of its {options.allocated_gpus} allocated GPUs are usable"
            if not options.gpus:
                fault += f"; {self.install_fault or 'check its NVIDIA driver, and that a container gets the GPUs'}"
        elif self.order.attempt or is_spare or self.is_requeued:
            fault = fault_of_node(options.gpus, options.health_check)
        if fault:
            mark_faulty()
        return fault and f"{self.name} failed its health check: {fault}"

    def run_ranks(self, place: Place, is_over: Callable[[], object]) -> None:
        """Start this node's ranks, and report their outcome once they or the attempt have ended. They may still run."""
        options, order = self.options, self.order
        arguments = [f"--nnodes={order.nodes}", f"--nproc-per-node={options.nproc_per_node}", "--max-restarts=0"]
        if order.nodes == 1:
            arguments += ["--standalone", f"--local-addr={LOOPBACK}"]
        else:
            arguments += [f"--node-rank={place.node_rank}", f"--master-addr={order.host}"]
            arguments += [f"--master-port={place.port}"]
        arguments += ["-m", "megarl.cli", *options.command, *["--resume"] * order.resume]
        told = {LAUNCH: order.launch, ATTEMPT: str(order.attempt)}
        ranks = self.ranks = NodeRanks(arguments, self._variables | told)
        if self.is_stopping:
            ranks.send(signal.SIGTERM)
        self.wait_until(lambda: ranks.outcome() or self.store.get(self.key("failed")) or is_over())
        if (outcome := ranks.outcome()) and outcome.status:
            self.store.set(self.key("failed"), True)
        self.wait_until(lambda: ranks.has_ended, SETTLE_SECONDS)
        self.report(ranks.outcome())

    def report(self, outcome: Outcome | None) -> None:
        if self.is_stopping:
            outcome = outcome._replace(is_final=True) if outcome else Outcome(TERMINATED, "", is_final=True)
        if outcome and outcome.status:
            outcome = outcome._replace(cause=f"{self.name}: {outcome.cause}")
            self.store.set(self.key("failed"), True)
        self.store.set(self.key(f"report/{self.node}"), outcome or [])

    def end_ranks(self, seconds: float = 0) -> None:
        if self.ranks:
            self.ranks.end(seconds)
            self.ranks = None

    def key(self, name: str) -> str:
        return f"{self.order.launch}/{self.order.attempt}/{name}"


class FirstNode(Supervisor):
    def wait_until(self, condition: Callable[[], object], seconds: float = float("inf")) -> bool:
        def publish_and_check() -> object:
            self.store.set("order", self.order)  # again, since any client can overwrite it
            return condition()

        return super().wait_until(publish_and_check, seconds)

    def run(self) -> Outcome:
        options, restarts = self.options, Restarts(self.options.max_restarts)
        if self.install_fault and self.is_install_untried:
            return Outcome(USER_ERROR, self.install_fault, is_final=True)
        host, port = (LOOPBACK, 0) if options.master_addr is None else (options.master_addr, options.master_port)
        try:
            served = TCPStore(host, port, is_master=True, wait_for_workers=False) if port else loopback_store()
        except DistError:
            return Outcome(USER_ERROR, f"MASTER_PORT={port} can't be opened on this node (taken?); set another", True)
        served.set_timeout(FOR_EVER)
        self.store = ControlStore(LOOPBACK, served.port)
        self._suspects = suspects = Suspects(options.nnodes)
        self.order = Order(uuid.uuid4().hex, options.nnodes, own_address(host))
        while True:
            self.store.set("order", self.order)
            self.end_ranks()
            failure, is_vacant = self._attempt()
            if claim := self.ranks and self.ranks.claim:
                restarts.record(claim, failure)
            if self.is_stopping and not failure.is_final:
                failure = Outcome(TERMINATED, "", is_final=True)
            if end := restarts.refusal(failure):
                break
            attempt, resume = self.order.attempt + 1, restarts.run_folder is not None
            say(f"restart {attempt}, after {failure.cause}")
            is_vacant |= suspects.benched != [*self.order.benched]
            self.order = self.order._replace(
                attempt=attempt, resume=resume, is_vacant=is_vacant, benched=[*suspects.benched]
            )
        faulty = [] if failure.is_final or suspects.faulty is None else [suspects.faulty]
        if faulty:
            end = Outcome(UNAVAILABLE, f"{end.cause}; node {faulty[0]} has caused each of the latest failures", True)
        if faulty == [0]:
            mark_faulty()
        self.order = self.order._replace(status=end.status, benched=faulty)
        self.store.set("order", self.order)
        self.end_ranks(END_SECONDS)
        self.wait_until(lambda: not any(dict(self.store.values("listeners")).values()), SETTLE_SECONDS)
        return end

    def _attempt(self) -> tuple[Outcome, bool]:
        """Return how it ended, and whether one of its nodes is gone."""
        if fault := self.fault():
            return Outcome(UNAVAILABLE, fault, is_final=True), False
        meeting = Round(self.store, self.key("round"), self.order.nodes, self.node)
        if end := self._meet(meeting):
            return end, False
        if place := meeting.place():
            self.run_ranks(place, lambda: meeting.look().lost())
        return self._judge(meeting)

    def _meet(self, meeting: Round) -> Outcome | None:
        meeting.join()
        seconds = self.options.join_seconds if self.order.attempt else START_SECONDS
        if not self.wait_until(lambda: meeting.look().place() or self.is_stopping, seconds):
            joined = (
                f"only {len(meeting.members)} of NNODES={self.order.nodes} nodes have joined within {seconds:.0f} s"
            )
            return Outcome(UNAVAILABLE, joined, is_final=True)
        if twice := [node for node in meeting.members if meeting.members.count(node) > 1]:
            return Outcome(USER_ERROR, f"two nodes have NODE_RANK={twice[0]}; give each its own", is_final=True)
        return None if meeting.place() else Outcome(TERMINATED, "", is_final=True)

    def _judge(self, meeting: Round) -> tuple[Outcome, bool]:
        lost, reports = meeting.lost(), dict[int, list[object]]()

        def have_all_reported() -> bool:
            for node in set(meeting.members) - reports.keys() - set(lost):
                if (report := self.store.get(self.key(f"report/{node}"))) is not None:
                    reports[node] = report
            return reports.keys() >= set(meeting.members) - set(lost)

        self.store.set(self.key("failed"), True)  # also after a success: the other nodes then report what they have
        self.wait_until(have_all_reported, 2 * SETTLE_SECONDS)
        outcomes = {node: Outcome(*reports[node]) for node in sorted(reports) if reports[node]}  # type: ignore[arg-type]
        if 0 in outcomes and outcomes[0].status == 0:  # rank 0 ends last, when everything is written
            return outcomes[0], False
        self._suspects.record(outcomes)
        gone = [node for node in meeting.members if node not in reports]
        causes = [Outcome(UNAVAILABLE, f"node {node} was lost", is_final=False) for node in gone]
        return first_cause([*causes, *outcomes.values()] or [Outcome(1, "a failure", False)]), bool(gone)


class OtherNode(Supervisor):
    def run(self) -> Outcome:
        self._launch, self._attempt = "", -1  # the last that this node has dealt with
        self._has_place = self.node < self.options.nnodes
        # If the install is at fault, the first node has ended too. If that one answers, only this node lacks GPUs.
        seconds = END_SECONDS if self.install_fault and self.is_install_untried else START_SECONDS
        while self._connect(seconds):
            try:
                return self._follow()
            except Unreachable as error:
                self.end_ranks()
                if self._launch:
                    say(f"{self.name}: {error}")
                    seconds = self.options.join_seconds
        if self.is_stopping:
            return Outcome(TERMINATED, "", is_final=True)
        if self.install_fault and self.is_install_untried:
            return Outcome(USER_ERROR, f"{self.name}: {self.install_fault}", is_final=True)
        return Outcome(
            UNAVAILABLE, f"no launcher answers at {self.options.master_addr}:{self.options.master_port}", True
        )

    def _connect(self, seconds: float) -> bool:
        """Wait for the first node. Once this one has taken part, a refusal means that the launch is over."""
        waited, where = Stopwatch(), (self.options.master_addr, self.options.master_port)
        while waited.seconds < seconds and not self.is_stopping:
            if (answer := is_listening(*where)) is False and self._launch:
                break
            if answer:
                with suppress(Unreachable):
                    self.store = ControlStore(*where, self.node)
                    return True
            time.sleep(2 * POLL_SECONDS)
        return False

    def _follow(self) -> Outcome:
        # The status of an earlier launch on this port is not for this node.
        self.wait_until(lambda: self._read() and (self.order.status is None or self.order.launch == self._launch))
        if self.order.nodes != self.options.nnodes:
            return Outcome(USER_ERROR, f"NNODES={self.options.nnodes}, but node 0 has {self.order.nodes}", True)
        self.store.append("listeners", [self.name, True])
        if not self._is_over() and self._has_place:  # it has ended its ranks, while the first node was unreachable
            self.report(Outcome(UNAVAILABLE, f"it was cut off for {LOST_SECONDS:.0f} s", is_final=False))
        end = None
        while not end:
            self.wait_until(lambda: self._is_over() or self.is_stopping and not self.ranks)
            if self.order.status is not None or self.is_stopping and not self.ranks:
                end = Outcome(TERMINATED if self.order.status is None else self.order.status, "", is_final=True)
                if self.order.status is not None and self.node in self.order.benched:
                    mark_faulty()
            else:
                self.end_ranks()
                end = self._take_part()
        with suppress(Unreachable):
            self.store.append("listeners", [self.name, False])
        self.end_ranks(END_SECONDS)
        return end

    def _read(self) -> bool:
        if order := self.store.get("order"):
            self.order = Order(*order)
        return bool(order)

    def _is_over(self) -> bool:
        """Return whether the attempt that this node last dealt with is over."""
        self._read()
        return self.order.status is not None or (self.order.launch, self.order.attempt) != (self._launch, self._attempt)

    def _take_part(self) -> Outcome | None:
        """Take part in the current attempt, or be its spare. Return why this node leaves the launch, if it does."""
        order, had_place = self.order, self._has_place
        self._launch, self._attempt, self._has_place = order.launch, order.attempt, False
        self.store.append("listeners", [self.name, True])
        meeting = Round(self.store, self.key("round"), order.nodes, self.node)

        def is_waiting_for(event: Callable[[], object], seconds: float = float("inf")) -> bool:
            """Wait for it, and return whether this node is still needed."""
            is_moot = lambda: self._is_over() or self.is_stopping  # noqa: E731
            self.wait_until(lambda: event() or is_moot(), seconds)
            return not is_moot()

        def is_decided() -> bool:
            return meeting.look().is_complete or (not is_benched and bool(self.store.get(self.key("vacant"))))

        # A benched node that has been recalled keeps its place, until it is the latest to have failed again.
        is_benched = self.node in (order.benched[-1:] if had_place else order.benched)
        if is_benched or not (had_place or order.is_vacant):
            patience = SPARE_SECONDS if order.attempt else self.options.join_seconds
            if is_benched and not self.options.spares:
                patience = 0
            elif is_benched:  # if the spares have failed too, the node that failed longest ago gets the place
                patience += SPARE_SECONDS * order.benched.index(self.node) / len(order.benched)
            if not is_waiting_for(is_decided, patience) or meeting.is_complete:
                return None
        if fault := self.fault(is_spare=not had_place):
            self.store.set(self.key("vacant"), True)
            return Outcome(UNAVAILABLE, fault, is_final=True)
        if not is_waiting_for(lambda: 0 in meeting.look().members):
            return None
        meeting.join()
        if is_waiting_for(lambda: meeting.look().place()) and (place := meeting.place()):
            self._has_place = True
            self.run_ranks(place, self._is_over)
        self.wait_until(lambda: self._is_over() or self.is_stopping and not self.ranks)
        return None


def say(message: str) -> None:
    log(printable(reworded(message, shortened(message, MAX_LINE))))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("nnodes", "nproc-per-node", "gpus", "max-restarts", "join-seconds"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--allocated-gpus", type=int, default=0, help="a node with fewer usable GPUs is faulty")
    parser.add_argument("--spares", type=int, default=0)
    parser.add_argument("--node-rank", type=int, default=0, help="NNODES or more: a spare")
    parser.add_argument("--master-addr", help="the first node; omit it if there is no other")
    parser.add_argument("--master-port", type=int)
    parser.add_argument("--health-check", default="", help="a shell command")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="megarl's arguments")
    return parser.parse_args()


@lossy_output()
def main() -> None:
    options = _parse()
    logging.getLogger("torch.distributed").setLevel(logging.CRITICAL)
    logging.getLogger("torch.distributed.elastic").setLevel(logging.CRITICAL)
    supervisor = OtherNode(options) if options.node_rank else FirstNode(options)
    for number in (*signals_like_sigterm(), signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, supervisor.on_signal)
    try:
        end = supervisor.run()
    finally:
        supervisor.end_ranks()
    if end.cause:
        say(fatal(end.cause))
    os._exit(end.status)  # threads may still be waiting for the store


if __name__ == "__main__":
    main()
