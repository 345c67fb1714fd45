"""A reader's clicks, keys and links in a report of three runs: with accuracy, with episodes, and with only scores."""

import numpy as np
import pytest
from live_browser import live_page
from recorded_runs import STEP, K, make_group
from stored_evaluations import evaluated
from waiting import wait_until

from megarl.cli import main
from megarl.config import parse_config
from megarl.monitoring.logger import RunLog
from megarl.monitoring.metrics import evaluation_metrics
from megarl.types import RewardStatus, Rollout

pytestmark = [pytest.mark.full, pytest.mark.processes, pytest.mark.needs("chromium")]

PROBLEMS = 130
RUNS = ("plain", "episodes", "scores")
TOKENS = ["It", " is", " a ne", "ed", "le."]
ACTIVE = "document.activeElement"


def group_of(run, name, right, step):
    group = make_group(name, right, step, "".join(TOKENS))
    for sample in group.samples:
        if run == "plain" and name.startswith("train"):
            sample.by_token = {"text": TOKENS} | dict.fromkeys(("mismatch", "ratio", "advantage"), [1.0] * 5)
        elif run == "episodes":
            message = {"role": "assistant", "content": "long" * 100}
            turn = {"after": None, "given": [], "message": message, "tokens": 5, "finish_reason": "stop"}
            sample.episode = {"turns": [turn]}
        elif run == "scores":
            sample.status, sample.score = RewardStatus.SCORED, float(sample.correct) + step
    group.has_correctness = run != "scores"
    return group


def record(folder, loss, outage=False):
    """After training, "episodes" differs from "plain" by one sample up and one down."""
    config = {"run": {"dir": str(folder)}, "model": {"path": "built-in"}, "data": {"train": "arithmetic"}}
    run = folder.name
    with RunLog(parse_config(config), leads=True) as log:
        for step in range(4):
            groups = [group_of(run, f"train/{step}.{i}", i % K, step) for i in range(20)]
            row = STEP | {"optim/loss": loss + step / 10} if step else {}
            if step in (0, 3):
                right = np.full(PROBLEMS, 1 if step == 0 else 2)
                right[:2] += [1, -1] if run == "episodes" else [0, 0]
                held_out = [group_of(run, f"test/{i}", right[i], step) for i in range(PROBLEMS)]
                for group in held_out[: PROBLEMS // 2] if outage and step == 0 else ():
                    for sample in group.samples:
                        sample.status = RewardStatus.ERROR
                log.samples("eval", step, held_out)
                row |= evaluation_metrics(held_out)
            log.step(step, row, Rollout(groups) if step else None)
    return folder


def report_of(*folders):
    main(["report", *map(str, folders), "--out", str(file := folders[-1] / f"of_{len(folders)}.html")])
    return file.as_uri()


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    parent = tmp_path_factory.mktemp("runs")
    return [record(parent / name, loss) for loss, name in enumerate(RUNS, 1)]


@pytest.fixture(scope="module")
def address(runs):
    return report_of(*runs)


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with live_page(tmp_path_factory.mktemp("profile")) as page:
        yield page


@pytest.fixture(params=[1300, 400])
def page(request, browser, address):
    browser.open(address, request.param)
    browser.width = request.param
    yield browser
    assert not browser.errors


def point(chart, line, number):
    figure = f"$$('figure').find((node) => node.querySelector('h3').textContent === '{chart}')"
    return f"{figure}.querySelectorAll('.scatterlayer .trace')[{line}].querySelectorAll('.point')[{number}]"


def test_a_click_on_a_curve_opens_that_runs_samples_of_that_kind(page):
    for line, name in enumerate(RUNS):
        page.click(point("Loss", line, 2))
        wait_until(lambda name=name: all(f"{name}, step 3 " in text for text in page.texts("#list button")), 10)
        assert page.texts("#count")[0].startswith("80 of") and name in page.texts("#sample div")[0]
    page.click(point("Held-out accuracy", 0, 1))
    wait_until(lambda: all("held out, after step 3" in text for text in page.texts("#list button")), 10)


def test_a_comparison_states_its_conclusion_and_what_is_subtracted(page):
    assert page.texts(".conclusion") == ["On test, episodes, step 3 against plain, step 3: no significant difference."]
    assert "episodes, step 3 minus plain, step 3 [95% interval]" in page.texts("#comparison th")
    page.value("$('#comparison select').value = 1, $('#comparison select').onchange()")
    assert page.texts(".conclusion") == ["On test, scores, step 3 is significantly better than plain, step 3."]
    plain, _, scores = page.texts("#runs .card")
    assert "significantly better" in plain and "Mean held-out score: 0.250 → 3.500" in scores


def test_an_outage_is_shown_and_is_no_gain(browser, tmp_path):
    browser.open(report_of(record(tmp_path / "plain", 1, outage=True)))
    (card,), (conclusion,) = browser.texts("#runs .card"), browser.texts(".conclusion")
    assert "Before: missing verdicts: 260; 12.5% to 62.5% is possible" in card
    assert "undecided, as verdicts are missing" in card and "step 0: missing verdicts: 260" in conclusion


def test_nothing_is_wider_than_the_window_and_details_have_room(page):
    page.search("episode")
    for wanted in ("#run=1&kind=eval", "#run=0&kind=step"):
        page.value(f"location.hash = '{wanted}'")
        wait_until(lambda wanted=wanted: page.value("$('[name=run]').value") == wanted[5], 10)
        assert page.value("document.documentElement.scrollWidth") <= page.width
    for node in ("$('#sample')", "$('#problems article')", "$('#runs .card')"):
        box = page.box(node)
        assert box["width"] > 340 and box["right"] <= page.width


def test_the_keyboard_keeps_its_place_and_reaches_the_search_box_in_a_few_stops(page):
    for _ in range(5):
        page.press("Tab")
    assert page.value(f"{ACTIVE}.textContent") == "Samples"
    page.press("Enter")
    page.press("Tab")
    assert page.value(f"{ACTIVE}.name") == "text"
    buttons = ["$$('#problems td button')[3]", "$$('#problems th button')[0]", "$$('.responses button')[2]"]
    for button in (*buttons, "$('#only-these')"):
        page.value(f"{button}.focus()")
        page.press("Enter")
        assert page.value(f"{ACTIVE} === {button}"), button
    page.value("$('#problems table + button').focus()")
    page.press("Enter")
    assert page.value(f"{ACTIVE} === $$('#problems td button')[100]")


def test_a_link_shows_what_its_sender_saw(page):
    page.value("location.hash = '#step=2&status=correct'")
    wait_until(lambda: page.texts("#count")[0].startswith("60 of"), 10)
    page.click("$('#next')")
    page.click("$$('#list button')[1]")
    page.value("$('#comparison select').value = 1, $('#comparison select').onchange()")
    for node in ("$('#problems th button')",) * 2 + ("$('#problems table + button')", "$$('#problems td button')[110]"):
        page.click(node)
    page.click("$$('#legend button')[1]")
    parts = ("#pages span", "#sample", "#problems [aria-current=true]", "#problems article", "[aria-pressed=false]")
    parts += ("[aria-sort=descending]", ".conclusion")
    seen = [*map(page.texts, parts)]
    assert seen[0] == ["2 of 2"] and all(seen)
    page.open(page.value("location.href"), page.width)
    assert [*map(page.texts, parts)] == seen


def test_a_search_finds_ids_marks_coloured_tokens_and_updates_the_counts(page):
    page.search(" test/104 ")
    assert page.texts("#count")[0].startswith(f"{3 * 2 * K} of")
    page.search("train/1.3")
    assert page.texts("#statuses label") == ["wrong 2", "correct 6", "scored 4"]
    page.click("$('#only-these')")
    assert page.texts("#narrowed") == ["one prompt ✕"]
    page.search("NEEDLE")
    assert page.value("$('#narrowed').hidden") and not page.texts("#count")[0].startswith("one prompt")
    assert page.texts("#sample pre span mark") == ["ne", "ed", "le"]


def test_a_search_finds_an_id_that_the_prompt_lacks(browser, tmp_path):
    folder = evaluated(tmp_path / "evaluation", [("sums/104", "1+1=", ["wrong"]), ("sums/2", "2+2=", ["wrong"])])
    (folder / "inputs.json").touch()
    browser.open(report_of(folder))
    browser.search("sums/104")
    assert browser.texts("#count") == ["1 of 2"]


def test_the_headings_of_the_problems_stay_in_view(page):
    page.value("$('#problems .card').scrollTop = 1500")
    card = page.box("$('#problems .card')")
    assert 0 <= page.value("$('#problems th').getBoundingClientRect().top") - card["top"] < 20
