"""A replay as one HTML page in the report's style. It has no script, and all texts in it are escaped."""

from collections.abc import Callable, Iterable, Sequence
from html import escape
from pathlib import Path

import numpy as np

from megarl.commands.replay.causes import Cause, Texts, mismatch_by
from megarl.commands.replay.results import Replayed, Traced
from megarl.runtime.messages.terminal import printable, shortened

STYLE = Path(__file__).parents[1] / "report/browser/page.css"
FRAME = """\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<title>megarl replay</title>
<style>{style}
th {{ padding: 5px 12px 5px 0; color: var(--muted); font-weight: 400; text-align: left; }}
.card {{ margin-top: 14px; min-width: 0; overflow-x: auto; }}
.card pre {{ margin-top: 6px; max-height: 260px; overflow: auto; }}
.grid {{ align-items: start; }}
</style>
<header><h1>{title}</h1></header>
<main>{body}</main>
</html>
"""
SAMPLES, TOKENS, PARAMETERS = 3, 10, 20  # shown in each list
PROMPT_CHARACTERS = 4000
Column = Callable[[Traced], np.ndarray | None]


def page(title: str, causes: list[Cause], ways_on: list[str], norms: list[list[str]], sections: list[str]) -> str:
    cards = [f'<div class="card alarm"><h3>Step {one.step}</h3>{_text(one.what)}</div>' for one in causes]
    body = cards or ['<p class="calm">Nothing unusual was found.</p>']
    body += [_card("To continue", "".join(f"<pre>{_text(way)}</pre>" for way in ways_on))] if ways_on else []
    body += [_card("Largest gradient norm of each step", _table(norms[0], norms[1:])), *sections]
    return FRAME.format(style=STYLE.read_text(encoding="utf-8"), title=_text(title), body="\n".join(body))


def section(result: Replayed, causes: list[Cause], texts: Texts, prompt_text: Callable[[Traced], str]) -> str:
    """Return the details of a step."""

    def sample(one: Traced, column: Column) -> str:
        values, facts = _sizes(one, column), f"engine {one.sample.engine}"
        facts += "" if one.is_probe else f", reward {one.sample.reward:.3g}, {one.sample.status}"
        facts += "" if one.advantages is None else f", largest |advantage| {abs(one.advantages).max():.3g}"
        shades = np.where(np.isinf(values), 1.0, values / (values[np.isfinite(values)].max(initial=0) or 1))
        tokens = "".join(
            f'<span title="{value:.3g}" style="background:rgb(240 160 30/{0.8 * shade:.2f})">{_text(text)}</span>'
            if shade > 0.02
            else _text(text)
            for text, value, shade in zip(texts(one), values, shades, strict=True)
        )
        prompt = _text(shortened(prompt_text(one), PROMPT_CHARACTERS))
        return _card(one.name, f'<small>{_text(facts)}</small><pre class="muted">{prompt}</pre><pre>{tokens}</pre>')

    def ranking(title: str, column: Column, total: Callable[[np.ndarray], float]) -> str:
        ranked = sorted(result.samples, key=lambda one: -total(_sizes(one, column)))
        if not (ranked := [one for one in ranked if _sizes(one, column).any()]):
            return ""
        by_token = sorted(ranked, key=lambda one: -_sizes(one, column).max())[:TOKENS]
        largest = [(_sizes(one, column), one) for one in by_token]
        places = [(values[i], int(i), one) for values, one in largest for i in np.argsort(-values)[:TOKENS]]
        rows = [
            [repr(texts(one)[i]), f"{value:.3g}", str(i), one.name]
            for value, i, one in sorted(places, key=lambda place: -place[0])[:TOKENS]
        ]
        table = _card("Tokens with the largest values", _table(["token", "size", "position", "of"], rows))
        return f"<h2>Step {result.step}: {title}</h2>{table}{''.join(sample(one, column) for one in ranked[:SAMPLES])}"

    def gradient(one: Traced) -> np.ndarray | None:
        return None if one.gradient is None else np.sqrt(one.gradient)

    def named(one: Traced) -> np.ndarray | None:  # by whichever stands out
        return one.mismatch if one.gradient is None or _sizes(one, lambda x: x.mismatch).max() > 0.5 else gradient(one)

    shown = [one for cause in causes for one in cause.samples[:SAMPLES]]
    parts = (
        [f"<h2>Step {result.step}: the samples named above</h2>", *(sample(one, named) for one in shown)]
        if shown
        else []
    )
    parts += [
        ranking("gradient <small>its norm at each token's last hidden state</small>", gradient, np.linalg.norm),  # type: ignore[arg-type]
        _parameters(result),
        ranking("importance ratio <small>|log|, the largest of any update</small>", lambda one: one.log_ratio, np.max),
        ranking("mismatch <small>|learner's log-prob - engine's|</small>", lambda one: one.mismatch, np.max),
        _mismatches(result),
    ]
    return "\n".join(parts)


def _parameters(result: Replayed) -> str:
    if not result.gradients:
        return ""
    number, gradient = max(enumerate(result.gradients, 1), key=lambda item: np.nan_to_num(item[1].norm, nan=np.inf))
    ranked = sorted(gradient.of_parameters.items(), key=lambda item: -np.nan_to_num(item[1], nan=np.inf))
    rows, head = [[name, f"{norm:.3g}"] for name, norm in ranked], ["parameter", "norm"]
    rest = f"<details><summary>{len(rows) - PARAMETERS} more</summary>{_table(head, rows[PARAMETERS:])}</details>"
    title = f"Gradient norms by parameter, in update {number}: {gradient.norm:.3g} in total"
    return _card(title, _table(head, rows[:PARAMETERS]) + rest * (len(rows) > PARAMETERS))


def _mismatches(result: Replayed) -> str:
    def positions(one: Traced) -> np.ndarray:  # the lower ends of 0, 1, 2-3, 4-7, ...
        return (1 << np.frexp(np.arange(len(one.own)))[1].astype(np.int64)) >> 1

    keys: dict[str, Callable[[Traced], np.ndarray]] = {
        "engine": lambda one: np.full(len(one.own), one.sample.engine),
        "weight version": lambda one: one.sample.weight_versions,
        "position from": positions,
    }
    cards = (
        _card(
            f"Mismatch by {name.removesuffix(' from')}",
            _table(
                [name, "tokens", "mean", "largest"],
                [
                    [str(key), f"{n:,}", f"{mean:.2g}", f"{most:.2g}"]
                    for key, (n, mean, most) in mismatch_by(result, of).items()
                ],
            ),
        )
        for name, of in keys.items()
    )
    return f'<div class="grid">{"".join(cards)}</div>'


def _sizes(one: Traced, column: Column) -> np.ndarray:
    values = column(one)
    return (
        np.zeros(len(one.own))
        if values is None
        else np.nan_to_num(abs(values).astype(float), nan=np.inf, posinf=np.inf)
    )


def _card(title: str, content: str) -> str:
    return f'<div class="card"><h3>{_text(title)}</h3>{content}</div>'


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["".join(f"<th>{_text(name)}</th>" for name in head)]
    lines += ["".join(f"<td>{_text(cell)}</td>" for cell in row) for row in rows]
    return f"<table>{''.join(f'<tr>{line}</tr>' for line in lines)}</table>"


def _text(text: str) -> str:
    return escape(printable(text).encode(errors="backslashreplace").decode())
