"""The replay: a run's stages, steps and updates, trained again on its recorded samples."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from oracle import critic, engine, loss, margins
from oracle.balance import balance_loss, micro_batch
from oracle.checkpoints import has_state, state_in
from oracle.credit import credit
from oracle.drawn import Drawn
from oracle.dual import Dual, chain
from oracle.groups import learned_groups
from oracle.loss import Response, Token
from oracle.network import EMBEDDING, Pass, Weights, network_in
from oracle.own_functions import Functions
from oracle.precision import Precision
from oracle.records import Run, model_folder
from oracle.report import Inconsistent, Unreplayable
from oracle.trace import EXPERTS, Estimate, Trace
from oracle.trainable import VALUE_HEAD, Trainable, learning_rate

LACKING = -20.0  # a teacher's log-prob of a token beyond its vocabulary


@dataclass
class MiniBatch:
    """Every pass reads all of `drawn`, so that the same weights give exactly the same log-probs."""

    drawn: list[Drawn]
    responses: list[Response]  # of each; without tokens once it is rejected
    routes: list[Tensor] | None = None  # that the policy's updates follow
    returns: list[float] = field(default_factory=list)  # of the tokens that count

    @property
    def rows(self) -> list[int]:
        return [i for i, response in enumerate(self.responses) if response.tokens]

    @property
    def top(self) -> list[dict[int, float]]:
        """The engine's likeliest tokens at each sampled one. No correction applies to off-policy samples."""
        if any(s.top is None and not s.off_policy and any(s.own) for s in self.drawn):
            raise Inconsistent("a sample lacks the top log-probs of score centering")
        return [row for s in self.drawn for row in ([{}] * sum(s.own) if s.off_policy else s.top or ())]

    def by_row(self, values) -> list[list]:
        """Split what is given for each sampled token."""
        given = iter(values)
        return [[next(given) for _ in range(sum(s.own))] for s in self.drawn]


def replayed(run: Run, precision: Precision) -> Iterator[Trace]:
    """Yield a trace of each step from the first stage's first. Raises Unreplayable and Inconsistent."""
    stage = None
    for one, steps in run.stages():
        stage = Stage(one, precision, stage)
        yield from map(stage.step, steps)


class Stage:
    def __init__(self, run: Run, precision: Precision, earlier: Stage | None) -> None:
        self.functions = Functions(run, self._scored)
        self.run, self.config, self.r = run, run.config, self.functions.recipe
        config, rounds_cache = run.config, run.config.rollout.kv_cache_dtype == "nvfp4"
        self.network = network_in(run.model, rounds_cache)
        if config.model.precision == "fp8":
            raise Unreplayable("transformers has no training in FP8")
        self.policy = earlier.policy if earlier else Trainable(self.network, config, precision)
        self.critic = None
        if self.r.baseline == "critic":
            self.critic = (earlier and earlier.critic) or Trainable(self.network, config, precision, is_critic=True)
        self.head_start = config.critic.head_start_steps if self.critic else 0
        self.teacher, self.reference = self.network, None
        if self.r.kl_coef or config.run.track_kl or run.has_pairs:
            self.teacher = network_in(model_folder(run.reference or config.model.path), rounds_cache)
            goes_on = earlier and config.schedule.reference_every and earlier.config.schedule.reference_every
            self.reference = (goes_on and earlier.reference) or precision.frozen(self.teacher.weights)
        self.versions: dict[int, Weights] = {run.start: self.policy.snapshot()}
        self.trace = Trace()

    def step(self, step: int) -> Trace:
        config, r, recorded = self.config, self.r, self.run.metrics.get(step, {})
        sampled = self.functions.begin_step(step, self.run.samples(step))
        if recorded.get("updates/refused") and config.run.on_spike == "skip":
            raise Unreplayable("run.on_spike=skip has left out an update")
        trace = self.trace = Trace()
        if not self.run.demonstrations:
            everything = [s for group in sampled for s in group if not s.added]
            trace.engine = engine.expected(self.network, config, self.versions, step, everything)
        batches = self._annotated(self._mini_batches(sampled), self.versions[step])
        measured: dict[str, list[Estimate]] = defaultdict(list)
        for batch in batches * config.schedule.epochs:
            for name, estimate in (self._update_critic(batch, step) | self._update_policy(batch, step)).items():
                measured[name].append(estimate)
        counts = [len(response.tokens) for batch in batches for response in batch.responses if response.tokens]
        self._summarise(measured, counts, len(batches) * config.schedule.epochs)
        trace.exact |= self.functions.end_step(sampled, recorded)

        if r.kl_target and recorded.get("updates/count"):
            trace.exact["policy/kl_coef"] = r.kl_coef
            if step >= self.head_start:  # by the run's own KL, which is compared: no rounding carries over
                r.kl_coef = loss.next_kl_coef(r, r.kl_coef, recorded.get("policy/kl_k3", float("nan")))
        if config.model.precision != "fp32":
            self._restart(step, int(recorded.get("updates/count", 0)))
        trace.weights = self.versions[step + 1] = self.policy.snapshot()
        self.versions.pop(step - config.schedule.max_staleness, None)
        if "validation/loss" in recorded:
            losses = self._held_out_losses(trace.weights)
            trace.metrics["validation/loss"] = Estimate(float(losses.mean()), losses.double() / len(losses))
        trace.adapters = self.policy.adapters()
        if self.reference and config.schedule.reference_every and (step + 1) % config.schedule.reference_every == 0:
            self.teacher, self.reference = self.network, trace.weights
        return trace

    @torch.no_grad()
    def _held_out_losses(self, weights: Weights) -> Tensor:
        """Of each target token, or of each pair."""
        batch = MiniBatch([drawn for row in self.run.demonstrations.held_out for drawn in row], [])
        logprobs = self._scores(self._run(weights, batch), weights)[0]
        if not self.run.has_pairs:
            return -logprobs
        reference = torch.tensor(self._reference_logprobs(batch), dtype=torch.float64)
        ratios = (logprobs.double() - reference).split([sum(drawn.own) for drawn in batch.drawn])
        chosen, rejected = torch.stack([ratio.sum() for ratio in ratios]).view(-1, 2).T
        margin, smoothing = self.r.dpo_beta * (chosen - rejected), self.r.label_smoothing
        return -(1 - smoothing) * margin.sigmoid().log() - smoothing * (-margin).sigmoid().log()

    def _restart(self, step: int, updates: int) -> None:
        """From the step's checkpoint, if it has one: in bf16, a replay would soon drift away from the run."""
        checkpoint = self.run.folder / f"checkpoints/step_{step + 1:06d}"
        models = {"policy": (self.policy, checkpoint, updates * (step >= self.head_start))}
        models |= {"critic": (self.critic, checkpoint / "critic", updates)} if self.critic else {}
        for name, (model, folder, count) in models.items():
            model.updates += count
            if has_state(checkpoint):
                self.trace.saved[name] = model.restart(state_in(folder, model.trained, self.network))

    def _mini_batches(self, sampled: list[list[Drawn]]) -> list[MiniBatch]:
        """By whole prompts, in order. Filtered prompts take their place in one, except with DPO."""
        config, r = self.config, self.r
        drawn, samples = zip(*learned_groups(r, config.schedule, sampled), strict=True)
        credited = zip(drawn, samples, *credit(r, [*samples], config.rollout.max_response_tokens), strict=True)
        kept = [(s, sample.prompt, advantage) for s, sample, keep, advantage in credited if keep]
        prompts = sorted({prompt for _, prompt, _ in kept})
        batches: dict[int, MiniBatch] = defaultdict(lambda: MiniBatch([], []))
        for s, prompt, advantage in kept:
            place = prompts.index(prompt) if r.objective == "dpo" else prompt
            blank = Token(0.0, 0.0, 0.0, 0.0, has_teacher=s.has_teacher)
            if tokens := [replace(blank, rollout=rollout, behavior=rollout) for rollout in s.of_own(s.logprobs)]:
                batch = batches[place // (config.schedule.minibatch_prompts or len(sampled))]
                batch.drawn.append(s)
                of_tokens = advantage if isinstance(advantage, list) else [advantage] * len(tokens)
                batch.responses.append(Response(tokens, of_tokens, prompt, s.added, s.off_policy))
        return [*batches.values()]

    @torch.no_grad()
    def _annotated(self, batches: list[MiniBatch], weights: Weights) -> list[MiniBatch]:
        """Return those that rejection leaves, with all that the step's first weights decide about their tokens."""
        r = self.r
        for batch in batches:
            run = self._run(weights, batch)
            batch.routes = run.routes if self.config.learner.replay_routes else None
            logprobs, entropies = self._scores(run, weights)
            refs = self._reference_logprobs(batch) if self.reference else [0.0] * len(logprobs)
            if self.run.has_pairs:  # the reference takes the old policy's place
                logprobs = torch.tensor(refs, dtype=torch.float64)
            values = self._values(batch)[0].tolist() if self.critic else [0.0] * len(logprobs)
            tokens = [token for response in batch.responses for token in response.tokens]
            for token, *given in zip(tokens, logprobs.tolist(), entropies.tolist(), refs, values, strict=True):
                token.old, token.entropy, token.ref, token.value = given
            if r.score_centering:
                self._list_top(batch, tokens, run, weights)
            for token in (token for x in batch.responses if x.off_policy for token in x.tokens):
                token.rollout = token.old
            self.trace.near(margins.of_rejection(r, batch.responses))
            batch.responses = [x if loss.accepted(r, x) else Response([], []) for x in batch.responses]
        places = [(batch, row) for batch in batches for row in batch.rows]
        responses = [batch.responses[row] for batch, row in places]
        if not responses:
            return []
        if self.critic:
            turns = [s.turn_rewards and s.of_own(s.turn_rewards) for s in (batch.drawn[row] for batch, row in places)]
            estimates = [
                critic.gae(r, x.advantages[-1], [token.value for token in x.tokens], of_turns)
                for x, of_turns in zip(responses, turns, strict=True)
            ]
            rows = critic.whiten(r, [advantages for advantages, _ in estimates])
            responses = [replace(x, advantages=row) for x, row in zip(responses, rows, strict=True)]
            for (batch, _), (_, returns) in zip(places, estimates, strict=True):
                batch.returns += returns
        responses = loss.with_kl(r, responses)
        self.trace.near(margins.of_step(r, responses))
        for (batch, row), response in zip(places, loss.compared(r, responses), strict=True):
            batch.responses[row] = response
        return [batch for batch in batches if batch.rows]

    def _list_top(self, batch: MiniBatch, tokens: list[Token], run: Pass, weights: Weights) -> None:
        """Give each sampled token the engine's likeliest ones at its position."""
        old = iter(self._top_scores(batch, run, weights).tolist())
        for token, listed in zip(tokens, batch.top, strict=True):
            token.listed = tuple(Token(0.0, next(old), rollout, 0.0) for rollout in listed.values())

    def _top_scores(self, batch: MiniBatch, run: Pass, weights: Weights) -> Tensor:
        """The log-probs of all listed tokens, position after position."""
        places = [(row, token) for row, listed in enumerate(batch.top) for token in listed]
        rows, ids = torch.tensor(places, dtype=torch.int64).view(-1, 2).T
        return self._as_sampled(run, run.logprobs(weights, self.config.rollout.temperature))[rows, ids]

    @torch.no_grad()
    def _scored(self, drawn: list[Drawn]) -> dict[str, list[Tensor]]:
        """What a custom advantage can ask of the step's first weights."""
        batch, weights = MiniBatch(drawn, []), self.versions[self.functions.step]
        columns = dict(zip(("logprobs", "entropy"), self._scores(self._run(weights, batch), weights), strict=True))
        columns |= (
            {"ref_logprobs": torch.tensor(self._reference_logprobs(batch), dtype=torch.float64)}
            if self.reference
            else {}
        )
        scored = {name: [*values.double().split([sum(s.own) for s in drawn])] for name, values in columns.items()}
        for place, sample in enumerate(drawn):
            if not sample.has_teacher:
                scored["ref_logprobs"][place] = scored["logprobs"][place]
        return scored

    def _update_policy(self, batch: MiniBatch, step: int) -> dict[str, Estimate]:
        config, r, weights = self.config, self.r, self.policy.weights()
        run = self._run(weights, batch, batch.routes)
        columns = [*self._scores(run, weights), *([self._divergences(run, weights, batch)] if r.kl_top_k else [])]
        count, end = len(columns[0]), sum(map(len, columns))
        scores = torch.cat([*columns, self._top_scores(batch, run, weights)] if r.score_centering else columns).double()
        variables = [Dual(value, {i: 1.0}) for i, value in enumerate(scores.tolist())]
        of_tokens = [
            dict(zip(("logp", "entropy", "divergence"), variables[i:end:count], strict=False)) for i in range(count)
        ]
        of_listed = iter(variables[end:])
        for values, listed in zip(of_tokens, batch.top if r.score_centering else [()] * count, strict=True):
            values["listed"] = [next(of_listed) for _ in listed]
        now = batch.by_row(of_tokens)
        responses = [
            replace(x, tokens=[with_variables(t, **values) for t, values in zip(x.tokens, row, strict=True)])
            for x, row in zip(batch.responses, now, strict=True)
            if x.tokens
        ]
        self.trace.near(margins.of_update(r, responses))
        surrogate, value = joined(loss.update_loss(r, responses, config.rollout.max_response_tokens), scores)
        lr, gradient = 0.0, torch.zeros(1, dtype=torch.float64)
        if step >= self.head_start:  # the policy's schedule begins after it
            o, steps = config.optim, config.run.steps - self.head_start
            warmup = o.warmup_steps or -int(-getattr(o, "warmup_ratio", 0) * steps // 1)
            lr = learning_rate(o, o.lr, warmup, step - self.head_start, steps)
            gradient = self.policy.step(surrogate + self._balance(run, batch), lr, o.grad_clip)
        self.trace.exact["optim/lr"] = lr
        measured = {"optim/loss": value, "optim/grad_norm": Estimate(float(gradient.norm()), gradient)}
        if self.reference and not self.run.has_pairs:
            taught = [t for x in responses if not x.added for t in x.tokens if t.has_teacher]
            gaps = scores.new_tensor([t.ref - t.logp.value for t in taught])
            k3 = gaps.clamp(max=20).expm1() - gaps.clamp(max=20)
            measured |= {f"policy/kl_{k}": Estimate(float(kl.sum()), kl) for k, kl in (("k1", -gaps), ("k3", k3))}
        return measured

    def _update_critic(self, batch: MiniBatch, step: int) -> dict[str, Estimate]:
        if not self.critic:
            return {}
        config, (values, run) = self.config, self._values(batch)
        rows = batch.by_row(Dual(value, {i: 1.0}) for i, value in enumerate(values.tolist()))
        now = [value for row in batch.rows for value in rows[row]]
        olds = [token.value for response in batch.responses for token in response.tokens]
        self.trace.near(margins.of_values(self.r, [value.value for value in now], olds, batch.returns))
        terms = [critic.value_loss(self.r, *given) for given in zip(now, olds, batch.returns, strict=True)]
        total = chain(sum(term.value for term in terms), *((term, 1.0) for term in terms))
        surrogate, value = joined(total / len(terms), values)
        lr = learning_rate(config.optim, config.critic.lr, config.critic.warmup_steps, step, config.run.steps)
        gradient = self.critic.step(surrogate + self._balance(run, batch), lr, config.optim.grad_clip)
        return {"critic/value_loss": value, "critic/value_grad_norm": Estimate(float(gradient.norm()), gradient)}

    def _summarise(self, measured: dict[str, list[Estimate]], counts: list[int], updates: int) -> None:
        """Means over updates; the KL's is over their tokens."""
        trace = self.trace
        trace.exact["updates/count"] = updates
        if not self.run.demonstrations:
            trace.exact |= {"samples/kept": len(counts), "tokens/kept": sum(counts)}
        for name, estimates in measured.items():
            trace.metrics[name] = mean = Estimate.mean(estimates)
            if name.startswith("policy/kl") and not len(mean.parts):  # all samples were added, or have no teacher
                del trace.metrics[name]
            elif name.startswith("policy/kl"):
                trace.metrics[name] = Estimate(
                    float(mean.parts.mean()) * updates, mean.parts * updates / len(mean.parts)
                )
        if norms := measured.get("optim/grad_norm"):
            whole = trace.metrics["optim/grad_norm"].parts * updates
            trace.metrics["optim/grad_norm_max"] = Estimate(max(norm.value for norm in norms), whole)

    def _run(self, weights: Weights, batch: MiniBatch, routes: list[Tensor] | None = None) -> Pass:
        run = self.network(weights, batch.drawn, routes)
        self.trace.margins[EXPERTS] += run.gaps
        return run

    def _scores(self, run: Pass, weights: Weights) -> tuple[Tensor, Tensor]:
        """The log-prob and the entropy at each sampled token."""
        logprobs = run.logprobs(weights, self.config.rollout.temperature)
        entropy = -(logprobs.exp() * logprobs).sum(1)
        return self._as_sampled(run, logprobs).gather(1, run.targets[:, None])[:, 0], entropy

    @staticmethod
    def _as_sampled(run: Pass, logprobs: Tensor) -> Tensor:
        """Renormalised over the sampling masks, if there are any."""
        if not run.support:
            return logprobs
        return logprobs.masked_fill(~run.is_kept(logprobs.size(1)), -torch.inf).log_softmax(-1)

    def _divergences(self, run: Pass, weights: Weights, batch: MiniBatch) -> Tensor:
        """At each sampled token, the KL to the teacher over its likeliest tokens and the rest as one."""
        read = self.teacher(self.reference, [replace(s, routes=None) for s in as_taught(batch.drawn)])
        likeliest, own = read.logprobs(self.reference, 1.0).detach().topk(self.r.kl_top_k), run.logprobs(weights, 1.0)
        p, q = (values.exp() for values in (own.gather(1, likeliest.indices), likeliest.values))
        p, q = (torch.cat([values, (1 - values.sum(1, keepdim=True)).clamp(min=1e-30)], 1) for values in (p, q))
        return (p * (p / q).log()).sum(1)

    def _values(self, batch: MiniBatch) -> tuple[Tensor, Pass]:
        weights = self.critic.weights()
        run = self._run(weights, replace(batch, drawn=[replace(s, routes=None) for s in batch.drawn]))
        return (run.hidden.to(weights[VALUE_HEAD].dtype) @ weights[VALUE_HEAD]).double(), run

    def _reference_logprobs(self, batch: MiniBatch) -> list[float]:
        """A teacher reads its last row in place of a token that it lacks."""
        last = len(self.reference[EMBEDDING]) - 1
        taught = as_taught(batch.drawn)
        read = [replace(s, context=[min(i, last) for i in s.context], routes=None, support=None) for s in taught]
        run = self.teacher(self.reference, read)
        self.trace.margins[EXPERTS] += run.gaps
        logprobs, _ = self._scores(replace(run, targets=run.targets.clamp(max=last)), self.reference)
        return logprobs.masked_fill(run.targets > last, LACKING).tolist()

    def _balance(self, run: Pass, batch: MiniBatch) -> Tensor | float:
        learner = self.config.learner
        if not learner.router_aux_loss or not run.routers:
            return 0.0
        counted = micro_batch(learner, run, batch.drawn, batch.rows)
        return learner.router_aux_loss * balance_loss(run, counted, self.network.experts_per_token, self.trace)


def with_variables(token: Token, listed: list[Dual], **values: Dual) -> Token:
    others = tuple(replace(other, logp=logp) for other, logp in zip(token.listed, listed, strict=True))
    return replace(token, listed=others, **values)


def as_taught(drawn: list[Drawn]) -> list[Drawn]:
    """The samples in the contexts in which the teacher reads them."""
    return [replace(s, context=s.teacher_context or s.context) for s in drawn]


def joined(value: Dual, inputs: Tensor) -> tuple[Tensor, Estimate]:
    """Of a loss whose variables are numbered like `inputs`: a tensor with its gradient, and its value."""
    slopes = torch.tensor([value.slopes.get(i, 0.0) for i in range(len(inputs))], dtype=torch.float64)
    terms = slopes * inputs
    return terms.sum(), Estimate(value.value, torch.cat([terms.detach(), slopes, slopes.new_tensor([value.value])]))
